# Packs the files that scripts/package has staged. Nothing is compiled, stripped or recompressed here.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio

Name: optimus
Version: %{optimus_version}
Release: 1
Summary: Workload orchestrator for your own Linux hosts
License: MIT OR Apache-2.0
Packager: %{optimus_maintainer}
AutoReqProv: no
Requires: glibc >= %{optimus_glibc}
Requires: systemd >= 239
Requires(post): systemd
# Downloaded runtimes and databases need these. The second name of a pair is SUSE's.
Requires: (ca-certificates or ca-certificates-mozilla)
Requires: (libatomic or libatomic1)
Requires: (libgcc or libgcc_s1)
Requires: (libstdc++ or libstdc++6)
Requires: (zlib or libz1)
Requires: (setup or netcfg)
Requires: (tzdata or timezone)
Requires: gawk
Requires: util-linux
Requires: tar
Requires: findutils
Requires: nftables
Recommends: git-core
Recommends: openssh-clients

%description
Optimus builds and runs services and jobs as processes or containers, with
health checks, an HTTPS ingress, canary deployments, secrets, backups and a
web console. This package contains the server, the node agent and the CLI.

%install
cp -a "%{optimus_stage}/." "%{buildroot}"

# A scriptlet's argument is the number of versions that are installed once the transaction ends.
%post
set -e
%include %{optimus_lifecycle}
after_install /usr
if [ "$1" -gt 1 ]; then after_upgrade; else echo "To make this host a single-node cluster, run: optimus setup"; fi

%preun
%include %{optimus_lifecycle}
if [ "$1" = 0 ]; then before_removal /usr; fi

%postun
%include %{optimus_lifecycle}
if [ "$1" = 0 ]; then
  reload_systemd
  # rpm renames edited configuration files on removal. They get their names back, so that a new installation uses them.
  for file in /etc/optimus/server.toml /etc/optimus/agent.toml; do
    if [ -f "$file.rpmsave" ]; then mv "$file.rpmsave" "$file"; fi
  done
fi

%files
%defattr(-,root,root,-)
%dir /etc/optimus
%config(noreplace) /etc/optimus/*.toml
%config(noreplace) /etc/needrestart/conf.d/optimus.conf
/usr/bin/*
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/lib/tmpfiles.d/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/optimus
/usr/share/zsh/site-functions/*
%doc /usr/share/man/man1/*
%license /usr/share/doc/optimus
