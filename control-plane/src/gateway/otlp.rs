//! Sends the settings of the OTLP export to an agent.

use optimus_common::protocol::{Blob, OtlpSettings, OtlpSettingsFrame};
use optimus_core::state::{OtlpRow, State};
use optimus_host::telemetry::ErrorChain;

use crate::identity::SecretBox;

/// The settings that a session has sent.
#[derive(Default)]
pub(super) struct SentOtlp {
    /// `None` before the first frame, and 0 if the export is off.
    revision: Option<u64>,
}

impl SentOtlp {
    /// Returns the frame to send if the settings have changed.
    pub(super) fn pending_update(
        &mut self,
        state: &State,
        secrets: &dyn SecretBox,
    ) -> Option<OtlpSettingsFrame> {
        let revision = Some(state.otlp.as_ref().map_or(0, |row| row.revision));
        if self.revision == revision
            || state.is_in_recovery_hold()
            || state.is_restoring_from_bucket()
        {
            return None;
        }
        self.revision = revision;
        match state
            .otlp
            .as_ref()
            .map(|row| open_settings(state, row, secrets))
            .transpose()
        {
            Ok(settings) => Some(OtlpSettingsFrame {
                index: state.index,
                settings: settings.as_ref().map(Blob::encode),
            }),
            Err(error) => {
                tracing::error!(
                    error,
                    "failed to decrypt the OTLP headers; the node keeps its current settings"
                );
                None
            }
        }
    }
}

fn open_settings(
    state: &State,
    row: &OtlpRow,
    secrets: &dyn SecretBox,
) -> Result<OtlpSettings, String> {
    let OtlpRow {
        export,
        headers,
        revision,
    } = row;
    let headers = match headers {
        Some(sealed) => {
            let text = secrets
                .open(state, &OtlpRow::secret_key(), sealed)
                .map_err(|error| ErrorChain(&error).to_string())?;
            serde_json::from_str(text.reveal()).map_err(|_| "the stored headers are corrupt")?
        }
        None => Default::default(),
    };
    Ok(OtlpSettings {
        revision: *revision,
        export: export.clone(),
        headers,
    })
}
