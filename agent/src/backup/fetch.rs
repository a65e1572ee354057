//! Streams a path from a backup to the requester as an archive.

use std::io::BufWriter;
use std::path::Path;

use optimus_common::attach::PIECE_MAX;
use optimus_common::backup::{Answer, FailureKind, Job, Line, Order, Restore, Restored, Task};
use optimus_host::tree::{Root, Sink};
use tokio::sync::mpsc;

use super::dump::Spool;
use super::sites::Ways;
use super::{Asker, Backups, failed};

impl Backups {
    /// Restores and verifies the path locally, then streams it. The request is not resumable, and ends when `out`
    /// closes.
    pub async fn fetch(&self, order: &Order, snapshot: &str, path: &str, out: mpsc::Sender<Line>) {
        tokio::select! {
            () = out.closed() => {}
            last = self.fetched(order, snapshot, path, &out) => drop(out.send(last).await), // the receiver may have just closed
        }
    }

    async fn fetched(&self, order: &Order, snapshot: &str, path: &str, out: &mpsc::Sender<Line>) -> Line {
        let mut ways = Ways::new();
        let repository = match self.repository(order, &mut ways) {
            Ok(repository) => repository,
            Err(why) => return failed(FailureKind::Storage, why),
        };
        let spool = match Spool::new(self.own_dir.join(format!(".fetch-{}", order.id))) {
            Ok(spool) => spool,
            Err(error) => return failed(FailureKind::Storage, format!("cannot make room for it: {error}")),
        };
        let target = spool.0.join("restored");
        let (snapshot, paths) = (snapshot.to_owned(), vec![path.to_owned()]);
        let restore = Restore { snapshot, paths, target: target.clone(), dry_run: false, replay: None, durable: false };
        let (asker, mut told) = Asker::new();
        let tell_on = async {
            while told.changed().await.is_ok() {
                let line = told.borrow_and_update().clone();
                let _ = out.send(line).await; // `fetch` notices a closed channel
            }
            std::future::pending::<Line>().await
        };
        let restored = tokio::select! {
            restored = self.ask(Job { repository, task: Task::Restore(restore) }, &asker) => restored,
            never = tell_on => never,
        };
        let restored = match restored {
            Line::Done(Answer::Restored(restored)) => restored,
            other => return other,
        };
        let (inner, pieces) = (Path::new(path.trim_start_matches('/')).to_owned(), out.clone());
        let packed = tokio::task::spawn_blocking(move || {
            let _spool = spool;
            let give = |bytes| pieces.blocking_send(Line::Piece(bytes)).is_ok();
            Root::open(&target)?.pack(&inner, BufWriter::with_capacity(PIECE_MAX, Sink { piece_max: PIECE_MAX, give }))
        });
        match packed.await {
            Ok(Ok(())) => Line::Done(Answer::Restored(Restored { place: String::new(), ..restored })),
            Ok(Err(error)) => failed(FailureKind::Refused, format!("{path}: {error}")),
            Err(error) => failed(FailureKind::Refused, error.to_string()),
        }
    }
}
