//! Finds data that a database keeps outside the sources of its backup, such as a tablespace. The snapshot would have
//! only a link to it.

use std::fs;
use std::io::Read as _;
use std::path::{Component, Path, PathBuf};

use optimus_common::backup::BackupSource;
use optimus_common::spec::database::Engine;
use optimus_common::spec::{ContinuousDatabase, WorkloadSpec};
use optimus_host::safe_tar::ConfinedDir;

use super::wal_shipping::find_database;

/// Maximum size of a file in which InnoDB records the path of a table.
const LINK_FILE_MAX: u64 = 4096;

#[derive(Debug, thiserror::Error)]
#[error(
    "the database keeps data outside its volume, which a backup would lack: {} leads there; move that {what} into the volume, or drop it",
    link.display()
)]
pub(super) struct ExternalData {
    /// The path of the link in the backup.
    link: PathBuf,
    what: &'static str,
}

/// A source of the backup, and the paths by which the database may know it.
struct Root {
    source: BackupSource,
    aliases: Vec<PathBuf>,
}

/// Fails if the workload is a database with data outside `sources`.
pub(super) async fn check(
    spec: Option<&WorkloadSpec>,
    sources: &[BackupSource],
) -> Result<(), ExternalData> {
    let Some((spec, engine)) = spec.and_then(|spec| Some((spec, engine_of(spec)?))) else {
        return Ok(());
    };
    let to_root = |source: &BackupSource| {
        let mounts = spec.placement.mounts.iter();
        let aliases = mounts
            .filter(|mount| mount.volume.as_str() == source.name)
            .map(|mount| PathBuf::from(&mount.path))
            .chain([source.path.clone()])
            .chain(fs::canonicalize(&source.path).ok());
        Root {
            source: source.clone(),
            aliases: aliases.collect(),
        }
    };
    let roots: Vec<Root> = sources.iter().map(to_root).collect();
    let found = tokio::task::spawn_blocking(move || find(engine, &roots)).await;
    found.ok().flatten().map_or(Ok(()), Err)
}

fn engine_of(spec: &WorkloadSpec) -> Option<Engine> {
    let continuous = spec.backup.as_ref().and_then(|policy| policy.continuous);
    let managed = spec.database.as_ref().map(|database| database.engine);
    managed.or((continuous == Some(ContinuousDatabase::Postgres)).then_some(Engine::Postgres))
}

fn find(engine: Engine, roots: &[Root]) -> Option<ExternalData> {
    roots.iter().find_map(|root| {
        let volume = ConfinedDir::open(&root.source.path).ok()?;
        let candidates = match engine {
            Engine::Postgres => postgres_paths(&volume, &find_database(&root.source.path)?.1),
            Engine::Mariadb => mariadb_paths(&volume),
            Engine::Valkey | Engine::Redis => vec![],
        };
        let link = candidates.into_iter().find(|path| {
            target_of(&volume, root, path).is_some_and(|target| !is_inside(&target, roots))
        })?;
        let what = match engine {
            Engine::Mariadb => "table",
            _ if link.parent().is_some_and(|dir| dir.ends_with("pg_tblspc")) => "tablespace",
            _ => "directory",
        };
        Some(ExternalData {
            link: normalize(&Path::new("/").join(&root.source.name).join(link)),
            what,
        })
    })
}

fn entries(volume: &ConfinedDir, dir: &Path) -> Vec<PathBuf> {
    let listed = volume.list(dir).into_iter().flatten();
    listed.map(|(name, _)| dir.join(name)).collect()
}

/// Returns the paths at which PostgreSQL follows a link to its data.
fn postgres_paths(volume: &ConfinedDir, data: &Path) -> Vec<PathBuf> {
    let mut paths = ["base", "global", "pg_wal"]
        .map(|name| data.join(name))
        .to_vec();
    paths.extend(entries(volume, &data.join("base")));
    paths.extend(entries(volume, &data.join("pg_tblspc")));
    paths
}

/// Returns the directories of MariaDB's databases, and their files.
fn mariadb_paths(volume: &ConfinedDir) -> Vec<PathBuf> {
    let mut paths = entries(volume, Path::new("data"));
    let files: Vec<PathBuf> = paths.iter().flat_map(|dir| entries(volume, dir)).collect();
    paths.extend(files);
    paths
}

/// Returns the absolute path that a symlink or an InnoDB link file names.
fn target_of(volume: &ConfinedDir, root: &Root, path: &Path) -> Option<PathBuf> {
    let link = root.source.path.join(path);
    let target = if path.extension().is_some_and(|extension| extension == "isl") {
        let mut text = String::new();
        let file = volume.open_file(path).ok()?;
        file.take(LINK_FILE_MAX).read_to_string(&mut text).ok()?;
        PathBuf::from(text.trim_end())
    } else {
        fs::read_link(&link).ok()?
    };
    Some(normalize(&link.parent()?.join(target)))
}

/// Resolves `.` and `..` without following links.
fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(component);
        }
    }
    normalized
}

/// Returns whether `target` exists in a source, without leaving it through a further link.
fn is_inside(target: &Path, roots: &[Root]) -> bool {
    roots.iter().any(|root| {
        let mut relative = root
            .aliases
            .iter()
            .filter_map(|alias| target.strip_prefix(alias).ok());
        relative.any(|path| {
            let path = Path::new(".").join(path);
            ConfinedDir::open(&root.source.path)
                .is_ok_and(|dir| dir.list(&path).is_ok() || dir.open_file(&path).is_ok())
        })
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_links_that_leave_the_volume_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let [volume, outside] = ["volume", "outside"].map(|name| dir.path().join(name));
        for path in [
            "data/global",
            "data/pg_tblspc",
            "data/app",
            "space",
            "../outside",
        ] {
            fs::create_dir_all(volume.join(path)).unwrap();
        }
        for path in ["data/PG_VERSION", "data/global/pg_control", "space/t.ibd"] {
            fs::write(volume.join(path), "").unwrap();
        }
        symlink(&outside, volume.join("detour")).unwrap();
        let roots = [Root {
            source: BackupSource {
                name: "db-data".into(),
                path: volume.clone(),
            },
            aliases: vec![volume.clone(), "/mnt".into()],
        }];
        for (target, is_external) in [
            (volume.join("space"), false),
            ("/mnt/space".into(), false),
            ("../../space".into(), false),
            (outside.clone(), true),
            (volume.join("../outside"), true),
            (volume.join("detour"), true),
        ] {
            let link = volume.join("data/pg_tblspc/16385");
            symlink(&target, &link).unwrap();
            let found = find(Engine::Postgres, &roots).map(|found| found.link);
            let expected = is_external.then(|| PathBuf::from("/db-data/data/pg_tblspc/16385"));
            assert_eq!(found, expected, "{target:?}");
            fs::remove_file(link).unwrap();
        }
        for (target, is_external) in [("/mnt/space/t.ibd", false), ("/srv/app/t.ibd", true)] {
            fs::write(volume.join("data/app/t.isl"), target).unwrap();
            assert_eq!(
                find(Engine::Mariadb, &roots).is_some(),
                is_external,
                "{target}"
            );
        }
    }
}
