//! `optimus setup --ssh`: installs a release on another host, runs `optimus setup` there, and logs this CLI in.
//!
//! Tokens and secrets travel on ssh's standard input and output, and never on a command line.

mod login;
pub(super) mod ssh;

use std::fs::File;
use std::path::{Path, PathBuf};

use optimus_common::join_token::JoinToken;
use optimus_host::files::read_bounded;
use serde_json::Value;

use self::ssh::Connection;
use super::setup_args::Args;
use super::setup_questions::{Questions, is_interactive};
use super::token_file;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

const INSTALL_SCRIPT: &str = include_str!("../../../../packaging/install.sh");
/// An installation locks this directory, because that of an interrupted command may still be running.
pub(super) const INSTALL_LOCK: &str = "/usr/local";
/// Maximum size of a shared secret's file.
const SECRET_FILE_MAX: usize = 4096;

pub(super) enum Release {
    Url(String),
    Directory(PathBuf),
}

pub async fn run(args: &Args, destination: &str, terminal: Terminal) -> Result<(), Failure> {
    let release = args.from.as_deref().map(parse_release).transpose()?;
    let secrets = read_secrets(args)?;
    let host = Connection::open(destination)?;
    match release {
        Some(release) => install(&host, &release, &terminal)?,
        None => drop(host.run(&["sh", "-c", "command -v optimus"]).map_err(|_| {
            Failure::usage(format!("Optimus is not installed on {destination}"))
                .hint("pass a release with --from URL_OR_DIR")
        })?),
    }
    let mut secret_options = Vec::new();
    for (option, secret) in &secrets {
        secret_options.push(format!("--{option}={}", host.write(option, secret)?));
    }
    let mut args = args.clone();
    if is_interactive(&terminal) {
        let mut options = [forwarded_options(&args), secret_options.clone()].concat();
        options.push("--print-questions".to_owned());
        // An older release has no questions. Any other error shows when the setup itself runs.
        let questions: Option<Questions> = host.try_optimus(&setup_command(&options))?;
        questions.unwrap_or_default().ask(&mut args, &terminal)?;
    }
    let options = [forwarded_options(&args), secret_options].concat();
    let mut summary: Value = host.optimus(&setup_command(&options))?;

    let context = match summary["server"]["api_url"].as_str() {
        Some(api_url) => {
            let cluster = summary["cluster"].as_str().unwrap_or_default();
            Some(Box::pin(login::log_in(&host, &args, cluster, api_url, terminal)).await?)
        }
        None => None,
    };
    if terminal.json {
        summary["context"] = context.into();
        return Ok(terminal.json_document(&summary)?);
    }
    let role = match (context.is_some(), summary["node_id"].is_string()) {
        (true, true) => "a server and a node",
        (true, false) => "a server",
        (false, _) => "a node",
    };
    let when = if summary["changed"] == true {
        "now"
    } else {
        "already"
    };
    let cluster = escape_control(summary["cluster"].as_str().unwrap_or_default());
    terminal.line(&format!(
        "{destination} is {when} {role} of cluster {cluster}."
    ))?;
    match context {
        Some(name) => terminal.line(&format!(
            "Switched to context `{name}`. Deploy a project with `optimus deploy`."
        ))?,
        None => terminal.note("the host runs no server, so your contexts are unchanged"),
    }
    Ok(())
}

fn setup_command(options: &[String]) -> Vec<&str> {
    let options = options.iter().map(String::as_str);
    ["setup"].into_iter().chain(options).collect()
}

pub(super) fn parse_release(text: &str) -> Result<Release, Failure> {
    if text.starts_with("https://") || text.starts_with("http://") {
        let url = reqwest::Url::parse(text).map_err(|error| {
            Failure::usage("--from is not a valid URL").because(error.to_string())
        })?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err(Failure::usage(
                "the URL in --from contains a credential, which other users of the host could see",
            )
            .hint("download the release, and pass its directory"));
        }
        return Ok(Release::Url(url.into()));
    }
    let dir = PathBuf::from(text.strip_prefix("file://").unwrap_or(text));
    open_release_file(&dir, "SHA256SUMS")?;
    Ok(Release::Directory(dir))
}

fn open_release_file(dir: &Path, name: &str) -> Result<File, Failure> {
    let path = dir.join(name);
    File::open(&path).map_err(|error| {
        Failure::usage(format!("cannot read {}", path.display()))
            .because(error.to_string())
            .hint("--from takes the URL of a release, or a directory on this machine with SHA256SUMS and the packages")
    })
}

/// Returns the contents of each secret file by the name of its option.
fn read_secrets(args: &Args) -> Result<Vec<(&'static str, Vec<u8>)>, Failure> {
    let mut secrets = Vec::new();
    let from_file = args
        .join_file
        .as_deref()
        .map(token_file::read)
        .transpose()?;
    if let Some(token) = from_file.or_else(|| args.join.clone()) {
        JoinToken::decode(token.trim()).map_err(|error| {
            Failure::usage("cannot use the join token").because(error.to_string())
        })?;
        secrets.push(("join-file", token.into_bytes()));
    }
    for (option, file) in [
        ("server-secret-file", &args.server_secret_file),
        ("agent-secret-file", &args.agent_secret_file),
    ] {
        let Some(file) = file else { continue };
        let secret = read_bounded(file, SECRET_FILE_MAX).map_err(|error| {
            Failure::usage(format!(
                "cannot use the shared secret in {}",
                file.display()
            ))
            .because(error.to_string())
        })?;
        secrets.push((option, secret));
    }
    Ok(secrets)
}

/// Returns the options for the host's `optimus setup`, without the secrets. A new option stops the build here.
fn forwarded_options(args: &Args) -> Vec<String> {
    let Args {
        no_agent,
        advertise,
        servers,
        name,
        allow_hosts,
        base_domain,
        timeout,
        join_via,
        install_docker,
        no_install_docker,
        install_compiler,
        no_install_compiler,
        auto_updates,
        no_auto_updates,
        print_questions: _,
        join: _,
        join_file: _,
        server_secret_file: _,
        agent_secret_file: _,
        ssh: _,
        from: _,
        user: _,
        restore: _,
        test: _,
        yes: _,
    } = args;
    let switches = [
        ("--no-agent", no_agent),
        ("--install-docker", install_docker),
        ("--no-install-docker", no_install_docker),
        ("--install-compiler", install_compiler),
        ("--no-install-compiler", no_install_compiler),
        ("--auto-updates", auto_updates),
        ("--no-auto-updates", no_auto_updates),
    ];
    let given = switches.into_iter().filter(|(_, is_set)| **is_set);
    let mut options = Vec::from_iter(given.map(|(switch, _)| switch.to_owned()));
    options.extend(advertise.iter().map(|address| match address.port {
        Some(port) => format!("--advertise={}:{port}", address.host),
        None => format!("--advertise={}", address.host),
    }));
    options.extend(servers.iter().map(|server| format!("--server={server}")));
    options.extend(name.iter().map(|name| format!("--name={name}")));
    options.extend(
        allow_hosts
            .iter()
            .map(|host| format!("--allow-host={host}")),
    );
    options.extend(
        base_domain
            .iter()
            .map(|domain| format!("--base-domain={domain}")),
    );
    options.extend(timeout.iter().map(|timeout| format!("--timeout={timeout}")));
    options.extend(join_via.iter().map(|server| format!("--join-via={server}")));
    options
}

/// Returns the file name of the package that the host needs from a release.
pub(super) fn package_name(host: &Connection, release: &Release) -> Result<String, Failure> {
    let script = host.write("install.sh", INSTALL_SCRIPT.as_bytes())?;
    let source = match release {
        Release::Url(url) => url,
        Release::Directory(dir) => {
            host.upload("SHA256SUMS", open_release_file(dir, "SHA256SUMS")?)?;
            host.dir()
        }
    };
    let printed = host.run(&["sh", &script, "--from", source, "--print-package"])?;
    // The host chooses the file, so it must not be able to name one outside the release.
    printed
        .lines()
        .last()
        .filter(|name| name.starts_with("optimus") && !name.contains('/'))
        .map(str::to_owned)
        .ok_or_else(|| Failure::new(Exit::Failed, "the host did not name a package"))
}

pub(super) fn install(
    host: &Connection,
    release: &Release,
    terminal: &Terminal,
) -> Result<(), Failure> {
    let script = host.write("install.sh", INSTALL_SCRIPT.as_bytes())?;
    let source = match release {
        Release::Url(url) => url,
        Release::Directory(dir) => {
            let name = package_name(host, release)?;
            terminal.note(&format!("uploading {}", escape_control(&name)));
            host.upload(&name, open_release_file(dir, &name)?)?;
            host.dir()
        }
    };
    host.run_to_completion(&["flock", INSTALL_LOCK, "sh", &script, "--from", source])
}
