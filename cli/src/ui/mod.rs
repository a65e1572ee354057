//! Everything that the user sees or types: output, errors, progress displays and prompts.

pub mod change_report;
pub mod confirm;
pub mod deploy_cause;
pub mod endpoints;
pub mod error;
pub mod format;
pub mod hazards;
mod json;
pub mod next_step;
pub mod output;
pub mod password_prompt;
pub mod placement;
pub mod progress;
pub mod rehearsal;
pub mod remote_text;
pub mod table;
pub mod upgrade;
pub mod wait;
pub mod watch;
mod wrap;
