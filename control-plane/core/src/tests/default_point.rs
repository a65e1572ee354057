//! The backup that a restore selects after a volume was removed and created again.

use super::backups::{BackupHarness, keeping};
use super::*;
use crate::backups::{AmbiguousRestore, default_point};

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
        let (release, _) = crate::backups::policy(&world.state, &key("db")).unwrap();
        let original = WorkloadSpec::clone(&release.spec);
        world.deploy("db", spec());
        world.run(60);
        let volume = world.state.volumes.keys().next().unwrap().clone();
        world.apply(Command::RemoveVolume { key: volume });
        assert!(world.state.volumes.is_empty());
        world.deploy("db", original);
        world.run(60);
    }

    /// Returns the position of the selected backup, oldest first.
    fn selected(&self) -> Result<usize, AmbiguousRestore> {
        let (world, row) = (&self.world, self.row());
        let newest = row.points.last().unwrap();
        let point = default_point(&world.state, &key("db"), row, newest, world.now)?;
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
    assert_eq!(harness.selected(), Err(AmbiguousRestore));
    harness.world.run(5);
    harness.request(BackupTask::Backup);
    assert_eq!(harness.selected(), Ok(4));
    harness.advance_hours(30 * 24);
    assert_eq!(harness.selected(), Ok(harness.row().points.len() - 1));
}

#[test]
fn late_first_backup_is_ambiguous() {
    let mut harness = BackupHarness::with_volumes(&["data"]);
    harness.recreate();
    harness.back_up_after(600);
    assert_eq!(harness.selected(), Err(AmbiguousRestore));
}

#[test]
fn first_backup_with_a_remaining_volume_is_ambiguous() {
    let mut harness = BackupHarness::with_volumes(&["data", "uploads"]);
    harness.recreate();
    harness.back_up_after(20);
    assert_eq!(harness.selected(), Err(AmbiguousRestore));
}

#[test]
fn empty_volume_that_was_removed_too_is_not_the_default() {
    let mut harness = BackupHarness::with_volumes(&["data"]);
    harness.recreate();
    harness.back_up_after(20);
    harness.recreate();
    assert_eq!(harness.selected(), Err(AmbiguousRestore));
    harness.back_up_after(20);
    assert_eq!(harness.selected(), Err(AmbiguousRestore));
}
