//! Applies a change together with its secrets, records and gates.

use super::*;

impl Applier<'_> {
    pub(super) fn apply_admitted(&mut self, admitted: Admitted) -> ApplyResult {
        let before = self.state.clone();
        self.apply_parts(admitted).unwrap_or_else(|refusal| {
            *self.state = before;
            self.may_be_repeated = matches!(refusal, CommandError::DataKeyChanged(_));
            ApplyResult::Refused(refusal)
        })
    }

    fn apply_parts(&mut self, admitted: Admitted) -> Result<ApplyResult, CommandError> {
        let Admitted {
            secrets,
            command,
            then,
            accepted,
            backup,
            dropped,
        } = admitted;
        self.accepted = accepted;
        self.backup = backup.map(Arc::new);
        for secret in secrets {
            self.apply_part(secret)?;
        }
        let result = self.apply_part(command)?;
        for other in then {
            self.apply_part(other)?;
        }
        self.drop_workloads(dropped, &result);
        Ok(result)
    }

    fn apply_part(&mut self, command: Command) -> Result<ApplyResult, CommandError> {
        match self.dispatch(command) {
            ApplyResult::Refused(refusal) => Err(refusal),
            result => Ok(result),
        }
    }
}
