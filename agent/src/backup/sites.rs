//! Resolves backup destinations to repository locations on this node.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use optimus_common::backup::place::Place;
use optimus_common::backup::{Order, Repository, S3Site, Site, Way};
use optimus_common::protocol::RepositoryOpen;
use tokio::task::JoinSet;

use super::Backups;
use super::elsewhere::Passage;

/// The tunnel tasks to repositories on other nodes. Dropping the set closes them.
pub(super) type Ways = JoinSet<()>;

impl Backups {
    /// Returns the repository that a request refers to.
    pub(super) fn repository(&self, order: &Order, ways: &mut Ways) -> Result<Repository, String> {
        self.repository_at(order, order.to.as_deref(), order.way.as_ref(), order.first, ways)
    }

    /// Returns the environment's repository at the destination `to`. With `first`, the repository may not exist yet.
    pub(super) fn repository_at(
        &self,
        order: &Order,
        to: Option<&str>,
        way: Option<&Way>,
        first: bool,
        ways: &mut Ways,
    ) -> Result<Repository, String> {
        let site = self.site(order, to, way, first, ways)?;
        let Order { password, former, recovery, share, lost, .. } = order;
        let (password, former, recovery, lost) = (password.clone(), former.clone(), recovery.clone(), lost.clone());
        Ok(Repository { site, password, former, recovery, share: *share, lost })
    }

    pub(super) fn site(&self, order: &Order, to: Option<&str>, way: Option<&Way>, first: bool, ways: &mut Ways) -> Result<Site, String> {
        let (project, environment) = (order.workload.project.as_str(), order.workload.environment.as_str());
        let above = match (to.map(Place::read).transpose()?, way) {
            (None, _) => self.own_dir.clone(),
            (Some(Place::Directory(to)), _) => mounted(&to)?,
            (Some(Place::Node(_)), Some(Way::Here)) => return Ok(Site::Kept(self.kept(project, environment))),
            (Some(Place::Node(name)), Some(Way::Servers)) => {
                // One request may open several tunnels, each with its own socket.
                static NUMBER: AtomicU64 = AtomicU64::new(0);
                let number = NUMBER.fetch_add(1, Ordering::Relaxed);
                let passage = Passage::new(&self.own_dir.join(".ways"), &format!("{}-{number}", order.id));
                let passage = passage.map_err(|error| format!("cannot open a way to node {name}: {error}"))?;
                let socket = passage.path().to_owned();
                let request = RepositoryOpen { workload: order.workload.clone(), run: order.id, to: to.unwrap_or_default().to_owned() };
                ways.spawn(passage.serve(self.link.subscribe(), request));
                return Ok(Site::Node { name, socket });
            }
            (Some(Place::S3(bucket)), Some(Way::Key { id, secret })) => {
                let prefix = if bucket.prefix.is_empty() { String::new() } else { format!("{}/", bucket.prefix) };
                return Ok(Site::S3(S3Site {
                    endpoint: bucket.endpoint(),
                    region: bucket.region,
                    bucket: bucket.name,
                    prefix: format!("{prefix}{project}/{environment}/"),
                    key_id: id.clone(),
                    secret: secret.clone(),
                }));
            }
            (Some(place), _) => return Err(format!("the server does not say how to get to {place}")),
        };
        let dir = above.join(project).join(environment);
        if first {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            made.map_err(|error| format!("failed to create {}: {error}", dir.display()))?;
        }
        Ok(Site::Directory(dir))
    }
}

/// Checks that a policy's directory exists. It is never created, because the mount point of an unmounted disk would
/// fill the wrong disk.
pub(super) fn mounted(dir: &str) -> Result<PathBuf, String> {
    if Path::new(dir).is_dir() {
        Ok(PathBuf::from(dir))
    } else {
        Err(format!("there is no directory {dir} on this node; is its disk mounted?"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::staging::tests::order;
    use super::*;

    #[tokio::test]
    async fn ways_to_two_nodes_for_one_order_do_not_meet() {
        let dir = tempfile::tempdir().unwrap();
        let backups = Backups::new(dir.path(), &dir.path().join("volumes"), "\0", Default::default());
        let order = order(1);
        let way = |to: &str, ways: &mut Ways| match backups.site(&order, Some(to), Some(&Way::Servers), false, ways).unwrap() {
            Site::Node { socket, .. } => socket,
            other => panic!("{other:?}"),
        };
        // Each destination of a WAL archive has its own worker.
        let (mut first, mut second) = (Ways::new(), Ways::new());
        assert_ne!(way("node:host-a", &mut first), way("node:host-b", &mut second));
    }
}
