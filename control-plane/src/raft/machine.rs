//! The trait that a replicated state machine implements. It does not expose Raft to the state.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Serializes a captured state. It runs later, off the apply path, possibly on another thread.
pub type Capture = Box<dyn FnOnce() -> Vec<u8> + Send>;

/// The replicated state machine.
///
/// Two servers that apply the same commands in the same order must hold the same state, so an implementation must not
/// depend on a clock, randomness, the environment or hash map order.
pub trait Machine: Send + Sync + 'static {
    /// One user command. Stored as MessagePack with field names, so fields may be added with `#[serde(default)]`;
    /// a command this binary cannot decode stops the server.
    type Command: Serialize + DeserializeOwned + Clone + Debug + Send + Sync + 'static;
    /// The result of applying a command, including refusals.
    type Response: Serialize + DeserializeOwned + Clone + Debug + Send + Sync + 'static;

    /// Applies one committed command. Deterministic and total.
    ///
    /// Commands that were batched into one log entry share its `index` and are applied in order.
    fn apply(&mut self, index: u64, command: Self::Command) -> Self::Response;

    /// Whether the command is idempotent, even with other commands in between, either inherently or because the state
    /// remembers its request id. Only such a command is retried when its outcome is unknown.
    fn retry_safe(_command: &Self::Command) -> bool {
        false
    }

    /// Captures the state cheaply (a pointer copy of persistent maps), and returns a closure that serializes it later.
    fn snapshot(&self) -> Capture;

    /// Replaces the state with one serialized by [`Machine::snapshot`].
    ///
    /// # Errors
    /// Returns the reason that this binary cannot use the bytes. The server then stops.
    fn restore(&mut self, bytes: &[u8]) -> Result<(), String>;

    /// Returns a reason if the state now requires a newer binary. Called after each batch of applies.
    /// [`Machine::restore`] must refuse such a state itself.
    fn version_error(&self) -> Option<String> {
        None
    }

    /// Called once after each batch of applies and after a restore. Everything up to `index` may now be shown to
    /// readers.
    fn published(&mut self, index: u64);
}
