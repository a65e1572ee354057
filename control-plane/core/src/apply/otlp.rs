//! Applies changes to the OTLP export.

use super::*;

impl Applier<'_> {
    pub(super) fn change_otlp(&mut self, change: OtlpChange) -> ApplyResult {
        match change {
            OtlpChange::Set {
                export,
                headers,
                data_key,
            } => {
                if let Some(data_key) = data_key
                    && let Err(refused) = self.ensure_data_key(&SecretScope::cluster(), data_key)
                {
                    return refused;
                }
                self.state.otlp = Some(Arc::new(OtlpRow {
                    export,
                    headers,
                    revision: self.index,
                }));
                self.done()
            }
            OtlpChange::Remove => match self.state.otlp.take() {
                Some(_) => self.done(),
                None => self.unchanged(),
            },
        }
    }
}
