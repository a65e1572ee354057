//! The check of the cluster version, for each way of proposing.
#![allow(clippy::unwrap_used)]

use optimus_common::{ClusterId, Timestamp};
use optimus_core::state::command::{CommandError, Plan};
use optimus_core::state::{LEVEL, LEVEL_MIN, ServerFacts};
use optimus_host::env::HostEnv;
use parking_lot::Mutex;
use uuid::Uuid;

use super::*;

/// Applies each proposal at once, and keeps the log.
#[derive(Default)]
struct Recorder {
    state: Mutex<State>,
    log: Mutex<Vec<Command>>,
}

impl Consensus for Recorder {
    fn propose(&self, proposal: Proposal) -> BoxFuture<'_, Result<ApplyResult, ProposeError>> {
        self.log.lock().push(proposal.command.clone());
        let mut state = self.state.lock();
        let index = state.index + 1;
        Box::pin(std::future::ready(Ok(state.apply(index, proposal))))
    }
    fn state(&self) -> Arc<State> {
        Arc::new(self.state.lock().clone())
    }
    fn applied(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }
    fn linearizable(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async { Ok(()) })
    }
    fn status(&self) -> ConsensusStatus {
        ConsensusStatus::default()
    }
}

async fn cluster_at(version: u32) -> (Store, Arc<Recorder>) {
    let recorder = Arc::new(Recorder::default());
    let store = Store::new(recorder.clone(), HostEnv::new());
    let text = || "server:1".to_owned();
    let commands = [
        Command::CreateCluster {
            id: ClusterId(Uuid::from_u128(1)),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        },
        Command::AdmitServer {
            token: None,
            server: ServerFacts {
                name: text(),
                address: text(),
                api: text(),
                version: text(),
                level: LEVEL,
            },
            key_fingerprint: vec![1],
        },
        Command::RaiseVersion { to: version },
    ];
    for command in commands {
        store.propose(command).await.unwrap();
    }
    assert_eq!(store.state().cluster_version(), version);
    recorder.log.lock().clear();
    (store, recorder)
}

async fn propose_in_every_way(store: &Store, command: &Command) -> [ApplyResult; 3] {
    let id = RequestId(store.env.new_id());
    [
        store.propose(command.clone()).await,
        store.propose_as_leader(command.clone()).await,
        store.propose_idempotent(id, vec![], command.clone()).await,
    ]
    .map(Result::unwrap)
}

fn too_low(cluster: u32, needed: u32) -> [ApplyResult; 3] {
    [(); 3].map(|()| ApplyResult::Refused(CommandError::ClusterVersionTooLow { cluster, needed }))
}

#[tokio::test]
async fn command_that_the_previous_release_would_misread_never_enters_the_log() {
    let (store, recorder) = cluster_at(LEVEL_MIN).await;
    let id = optimus_common::AllocId(Uuid::from_u128(2));
    let command = Command::Plan(Plan {
        share: vec![(id, id)],
        ..Plan::default()
    });
    let results = propose_in_every_way(&store, &command).await;
    assert_eq!(*recorder.log.lock(), []);
    assert_eq!(results, too_low(LEVEL_MIN, LEVEL));

    store
        .propose(Command::RaiseVersion { to: LEVEL })
        .await
        .unwrap();
    propose_in_every_way(&store, &command).await;
    assert_eq!(recorder.log.lock().len(), 4);
}

#[tokio::test]
async fn cluster_of_an_older_release_accepts_only_its_upgrade() {
    let (store, recorder) = cluster_at(LEVEL_MIN - 1).await;
    let command = Command::CreateToken {
        id: optimus_common::TokenId(Uuid::from_u128(2)),
        secret_hash: vec![],
        expires_at: Timestamp(u64::MAX),
        uses: 1,
        role: optimus_common::join_token::Role::Agent,
    };
    let results = propose_in_every_way(&store, &command).await;
    assert_eq!(*recorder.log.lock(), []);
    assert_eq!(results, too_low(LEVEL_MIN - 1, LEVEL_MIN));

    store
        .propose(Command::RaiseVersion { to: LEVEL })
        .await
        .unwrap();
    assert!(matches!(
        store.propose(command).await,
        Ok(ApplyResult::Done { .. })
    ));
}
