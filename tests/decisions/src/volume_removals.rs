//! The backup that a restore selects after a volume was removed and created again.

use optimus_core::backups::planner::{AmbiguousRestore, Backup, Removals};

use super::backups::{BackupHarness, keeping};
use super::*;

impl BackupHarness {
    /// Returns a service with a first backup and a daily one.
    fn with_volumes(names: &[&str]) -> Self {
        let mut harness = Self::new(keeping(100, Some("0 3 * * *")));
        harness.volumes = names.iter().map(|name| Name::new(*name).unwrap()).collect();
        harness.back_up_after(20);
        harness.advance_hours(24);
        assert_eq!(harness.row().points.len(), 2);
        harness
    }

    fn back_up_after(&mut self, seconds: u64) {
        let row = self.world.state.backups.get(&key("db"));
        let count = row.map_or(0, |row| row.points.len());
        self.world.now = self.world.now + Span::secs(seconds);
        self.settle();
        assert_eq!(self.row().points.len(), count + 1);
    }

    /// Replaces the volume `data`.
    fn recreate(&mut self) {
        let world = &mut self.world;
        let (release, _) = optimus_core::backups::policy(&world.state, &key("db")).unwrap();
        let original = WorkloadSpec::clone(&release.spec);
        world.deploy("db", spec());
        world.run(60);
        let volume = world.state.volumes.keys().next().unwrap().clone();
        world.apply(Command::RemoveVolume {
            key: volume,
            keeps_files: false,
        });
        assert!(world.state.volumes.is_empty());
        world.deploy("db", original);
        world.run(60);
    }

    /// Returns the position of the selected backup, oldest first.
    fn selected(&self) -> Result<usize, AmbiguousRestore> {
        let (world, row) = (&self.world, self.row());
        let newest = row.points.last().unwrap();
        let key = key("db");
        let backup = Backup::new(&world.state, &key, row, newest);
        let point = Removals::new(backup, world.now).default_point()?;
        Ok(row.points.iter().position(|other| other == point).unwrap())
    }
}

#[test]
fn removed_data_is_the_default_until_the_new_volume_may_have_its_own() {
    let mut harness = BackupHarness::with_volumes(&["data"]);
    harness.recreate();
    assert_eq!(harness.selected(), Ok(1));
    harness.back_up_after(20);
    assert_eq!(harness.selected(), Ok(1));
    harness.advance_hours(24);
    assert_eq!(harness.selected(), Err(AmbiguousRestore::Unspecified));
    harness.world.run(5);
    harness.request(BackupTask::Backup);
    assert_eq!(harness.selected(), Ok(4));
    harness.advance_hours(3 * 24);
    assert_eq!(harness.selected(), Ok(harness.row().points.len() - 1));
}

#[test]
fn late_first_backup_is_ambiguous() {
    let mut harness = BackupHarness::with_volumes(&["data"]);
    harness.recreate();
    harness.back_up_after(600);
    assert_eq!(harness.selected(), Err(AmbiguousRestore::Unspecified));
}

#[test]
fn first_backup_with_a_remaining_volume_is_ambiguous() {
    let mut harness = BackupHarness::with_volumes(&["data", "uploads"]);
    harness.recreate();
    harness.back_up_after(20);
    assert_eq!(harness.selected(), Err(AmbiguousRestore::Unspecified));
}

#[test]
fn empty_volume_that_was_removed_too_is_not_the_default() {
    let mut harness = BackupHarness::with_volumes(&["data"]);
    harness.recreate();
    harness.back_up_after(20);
    harness.recreate();
    assert_eq!(harness.selected(), Err(AmbiguousRestore::Unspecified));
    harness.back_up_after(20);
    assert_eq!(harness.selected(), Err(AmbiguousRestore::Unspecified));
}

#[test]
fn last_dump_is_protected_from_version_8_and_does_not_displace_the_files() {
    for (version, dumps, protected) in [(7, 2, 0), (8, 2, 1), (8, 1, 2)] {
        let mut harness = BackupHarness::with_volumes(&["data"]);
        let state = &mut harness.world.state;
        state.cluster.as_mut().unwrap().version = version;
        let row = std::sync::Arc::make_mut(state.backups.get_mut(&key("db")).unwrap());
        for point in row.points.iter_mut().rev().take(dumps) {
            std::sync::Arc::make_mut(point).volumes.clear();
        }
        harness.recreate();
        let kept = harness
            .row()
            .last_backups_of_removed_volumes(harness.world.now);
        assert_eq!(kept.len(), protected, "version {version}, {dumps} dumps");
    }
}
