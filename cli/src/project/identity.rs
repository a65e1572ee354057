//! Identifies a project file across deploys, so that the cluster knows which workloads it used to declare.
//!
//! Only the file that declared a workload can drop it. Workloads from other files, `deploy --image` or a promotion are never
//! pruned, nor are Compose services that a profile leaves out.

use std::collections::BTreeSet;
use std::path::Path;

use optimus_import::sanitize_name;
use sha2::{Digest, Sha256};

use super::{FILE_NAME, ProjectFile};

/// Maximum size of a git configuration file that is read.
const GIT_CONFIG_MAX: usize = 256 * 1024;
/// Maximum length of an identity that the server accepts.
const IDENTITY_MAX: usize = 1024;

impl ProjectFile {
    /// Returns `REPOSITORY:PATH` for a file in a git repository, which is the same in every clone. Otherwise returns
    /// the absolute path.
    pub fn identity(&self) -> String {
        let name = Path::new(&self.display_name)
            .file_name()
            .filter(|_| self.detected.is_none());
        let mut identity = identity_of(&self.base_dir.join(name.unwrap_or(FILE_NAME.as_ref())));
        // A service that a Compose profile leaves out was not dropped, so the server must know its name.
        let skipped = self
            .conversion
            .as_ref()
            .map_or(&[][..], |conversion| &conversion.skipped);
        if skipped.is_empty() {
            return identity;
        }
        let names: BTreeSet<String> = skipped.iter().map(|name| sanitize_name(name)).collect();
        // Of two services such as `my_db` and `my-db`, one was deployed under a numbered name.
        let is_ambiguous = names.len() < skipped.len()
            || names
                .iter()
                .any(|name| self.text.contains(&format!("[service.{name}]")));
        let listed = format!("{identity}#skip={}", Vec::from_iter(names).join(","));
        if !is_ambiguous && listed.len() <= IDENTITY_MAX {
            return listed;
        }
        // Without the names, this selection of services counts as a separate file.
        identity.push('#');
        identity.extend(
            Sha256::digest(skipped.join(","))
                .iter()
                .take(8)
                .map(|byte| format!("{byte:02x}")),
        );
        identity
    }
}

/// Returns the start that the identities of all files in a canonical directory share.
pub fn directory_identity(dir: &Path) -> String {
    let identity = identity_of(&dir.join(FILE_NAME));
    identity.trim_end_matches(FILE_NAME).to_owned()
}

fn identity_of(file: &Path) -> String {
    let in_repository = file
        .ancestors()
        .skip(1)
        .find(|dir| dir.join(".git").exists())
        .and_then(|root| {
            let repository = origin_name(root)
                .or_else(|| Some(root.file_name()?.to_string_lossy().into_owned()))?;
            Some(format!(
                "{repository}:{}",
                file.strip_prefix(root).ok()?.display()
            ))
        });
    in_repository.unwrap_or_else(|| file.display().to_string())
}

/// Returns the last segment of the URL of the remote `origin`. The rest differs by protocol, and may hold credentials.
fn origin_name(root: &Path) -> Option<String> {
    let config = String::from_utf8(
        optimus_host::files::read_bounded(&root.join(".git/config"), GIT_CONFIG_MAX).ok()?,
    )
    .ok()?;
    let section = config
        .lines()
        .map(str::trim)
        .skip_while(|line| *line != "[remote \"origin\"]")
        .skip(1);
    let url = section
        .take_while(|line| !line.starts_with('['))
        .find_map(|line| line.strip_prefix("url")?.trim_start().strip_prefix('='))?;
    Some(
        url.trim()
            .trim_end_matches('/')
            .rsplit(['/', ':'])
            .next()?
            .trim_end_matches(".git")
            .to_owned(),
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn compose_services_left_out_by_a_profile_change_the_identity() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("compose.yaml");
        let identity = |tools: &str| {
            std::fs::write(
                &file,
                format!("name: shop\nservices:\n  web: {{image: nginx}}\n{tools}"),
            )
            .unwrap();
            ProjectFile::read(&file).unwrap().identity()
        };
        let with_tools = identity("  tools: {image: busybox}\n");
        assert_eq!(identity(""), with_tools);
        assert_eq!(
            identity("  my_tools: {image: busybox, profiles: [debug]}\n"),
            format!("{with_tools}#skip=my-tools")
        );
    }

    #[test]
    fn clones_of_a_repository_agree_on_the_identity() {
        for url in [
            "https://ci:token@git.example/team/shop.git",
            "git@git.example:shop",
        ] {
            let clone = tempfile::tempdir().unwrap();
            std::fs::create_dir(clone.path().join(".git")).unwrap();
            let config =
                format!("[remote \"fork\"]\n\turl = /other\n[remote \"origin\"]\n\turl = {url}\n");
            std::fs::write(clone.path().join(".git/config"), config).unwrap();
            assert_eq!(
                identity_of(&clone.path().join("api/optimus.toml")),
                "shop:api/optimus.toml"
            );
        }
    }
}
