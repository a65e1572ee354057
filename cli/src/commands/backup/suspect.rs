//! Finds the time to which a stack can be restored if its newest backups are suspect.

use optimus_api_types::v1::{Page, RecoveryPoint};
use optimus_common::{Timestamp, WorkloadKey};

use crate::client::{Session, target};
use crate::ui::error::Failure;

/// Returns the time of the last backup of these workloads before the incomplete restore.
pub async fn last_sound_time(
    session: &Session,
    workloads: &[&WorkloadKey],
) -> Result<Option<Timestamp>, Failure> {
    let (mut sound, mut suspect) = (Vec::new(), Vec::new());
    for key in workloads {
        let url = format!("{}/backups", target::path(key));
        let headline = format!("cannot list the backups of {key}");
        let page: Page<RecoveryPoint> = session.client.list(&url, &[], &headline).await?;
        let newest_first = page.items.iter();
        let trailing = newest_first.clone().take_while(|point| point.suspect);
        suspect.extend(trailing.map(|point| point.at));
        sound.extend(
            newest_first
                .filter(|point| !point.suspect)
                .map(|point| point.at),
        );
    }
    let first_suspect = suspect.into_iter().min();
    Ok((sound.into_iter())
        .filter(|at| Some(*at) < first_suspect)
        .max())
}
