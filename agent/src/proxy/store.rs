//! Keeps the routing table and the service addresses on disk, encrypted, so that the proxy starts without a server.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::AllocId;
use optimus_common::routing::RoutingTable;
use optimus_host::files;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use uuid::Uuid;

use super::addresses::Addresses;
use super::{Proxy, run_blocking};
use crate::ledger::{KIND_ADDRESSES, KIND_ROUTING, Sealer, error_chain};

const TABLE_FILE: &str = "table";
const ADDRESSES_FILE: &str = "addresses";
/// Minimum interval between writes of the table.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The files in the proxy's directory. All methods block, and log their failures.
pub struct Store {
    dir: PathBuf,
    sealer: Sealer,
}

impl Store {
    pub fn new(dir: PathBuf, sealer: Sealer) -> Self {
        Store { dir, sealer }
    }

    pub fn read_table(&self) -> RoutingTable {
        let mut table = RoutingTable::default();
        table.apply(self.read(TABLE_FILE, KIND_ROUTING).unwrap_or_default());
        table
    }

    pub fn read_addresses(&self) -> Option<Addresses> {
        self.read(ADDRESSES_FILE, KIND_ADDRESSES)
    }

    pub fn write_addresses(&self, addresses: &Addresses) {
        self.write(ADDRESSES_FILE, KIND_ADDRESSES, addresses);
    }

    fn read<T: DeserializeOwned>(&self, name: &str, kind: u16) -> Option<T> {
        let path = self.dir.join(name);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            read => read.map_err(|error| error.to_string()),
        };
        let opened = bytes.and_then(|bytes| {
            self.sealer
                .open(kind, AllocId(Uuid::nil()), &bytes)
                .map_err(|error| error_chain(&error))
        });
        opened.inspect_err(|error| tracing::warn!(path = %path.display(), error, "ignoring unreadable proxy state")).ok()
    }

    fn write(&self, name: &str, kind: u16, value: &impl Serialize) {
        let path = self.dir.join(name);
        if let Err(error) =
            files::write_private(&path, &self.sealer.seal(kind, AllocId(Uuid::nil()), value))
        {
            tracing::warn!(path = %path.display(), %error, "failed to store proxy state");
        }
    }
}

/// Stores the table after it has changed, until the agent shuts down.
pub async fn save_table_changes(proxy: Arc<Proxy>, mut changes: watch::Receiver<()>) {
    loop {
        tokio::select! {
            biased; // the last change is stored before the task ends
            Ok(()) = changes.changed() => {}
            () = proxy.closing.cancelled() => return,
        }
        let table = proxy.state().table.to_update();
        let writer = Arc::clone(&proxy);
        run_blocking(move || writer.store.write(TABLE_FILE, KIND_ROUTING, &table)).await;
        proxy
            .closing
            .run_until_cancelled(proxy.env.clock.sleep(SAVE_INTERVAL))
            .await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::test_env;

    use super::*;
    use crate::proxy::fixtures::{key, put, service};

    #[test]
    fn state_is_stored_encrypted_and_a_damaged_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(
            dir.path().to_owned(),
            Sealer::from_file(&dir.path().join("key"), test_env().entropy).unwrap(),
        );
        assert_eq!(
            (store.read_table(), store.read_addresses()),
            (RoutingTable::default(), None)
        );

        let mut table = RoutingTable::default();
        let mut addresses = Addresses::new(70);
        table.apply(put(4, vec![service("p/dev/database")]));
        addresses.assign(&key("p/dev/database"), |_| true);
        store.write(TABLE_FILE, KIND_ROUTING, &table.to_update());
        store.write_addresses(&addresses);
        assert_eq!(
            (store.read_table(), store.read_addresses()),
            (table, Some(addresses))
        );
        assert!(
            !String::from_utf8_lossy(&std::fs::read(dir.path().join(TABLE_FILE)).unwrap())
                .contains("database")
        );

        std::fs::write(dir.path().join(TABLE_FILE), "garbage").unwrap();
        assert_eq!(store.read_table(), RoutingTable::default());
    }
}
