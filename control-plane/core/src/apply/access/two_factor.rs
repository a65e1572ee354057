//! Applies changes to second factors.

use std::sync::Arc;

use optimus_common::{Timestamp, UserName};

use super::{ChangeResult, refused};
use crate::apply::Applier;
use crate::state::two_factor::{
    CodeMatch, TwoFactor, TwoFactorChange, TwoFactorError, TwoFactorEvent, WRONG_CODES_BURST,
};
use crate::state::{
    AccessChangeError, ApplyResult, EventDetail, EventKind, SecretScope, SecretVersion,
};

fn rejected(error: TwoFactorError) -> ApplyResult {
    refused(AccessChangeError::TwoFactor(error))
}

impl Applier<'_> {
    pub(super) fn change_two_factor(&mut self, change: TwoFactorChange) -> ChangeResult {
        let (subject, event) = match change {
            TwoFactorChange::UseCode { user, code } => return self.use_code(user, code),
            TwoFactorChange::Enable {
                user,
                sealed_secret,
                data_key,
                step,
                recovery_hashes,
            } => {
                self.user(&user)?;
                if self.state.access.two_factor.contains_key(&user) {
                    return Err(rejected(TwoFactorError::AlreadyEnabled(user)));
                }
                self.ensure_data_key(&SecretScope::cluster(), data_key)?;
                let factor = TwoFactor {
                    secret: SecretVersion {
                        number: 1,
                        sealed: sealed_secret,
                        created_at: self.at,
                    },
                    last_step: step,
                    recovery_hashes,
                    wrong_codes: 0,
                    last_wrong_at: Timestamp(0),
                };
                self.store_factor(&user, factor);
                self.end_logins(|other| *other == user, None);
                (format!("user/{user}"), TwoFactorEvent::Enabled)
            }
            TwoFactorChange::ReplaceRecoveryCodes {
                user,
                recovery_hashes,
            } => {
                let mut factor = self.factor(&user)?;
                factor.recovery_hashes = recovery_hashes;
                self.store_factor(&user, factor);
                (
                    format!("user/{user}"),
                    TwoFactorEvent::RecoveryCodesReplaced,
                )
            }
            TwoFactorChange::Remove { user, keep } => {
                self.user(&user)?;
                self.factor(&user)?;
                self.access().two_factor.remove(&user);
                let keep = keep.filter(|_| !self.state.access.two_factor_required);
                self.end_logins(|other| *other == user, keep);
                (format!("user/{user}"), TwoFactorEvent::Removed)
            }
            TwoFactorChange::SetRequired(required) => {
                let before = self.state.access.clone();
                if before.two_factor_required == required {
                    return Ok(self.unchanged());
                }
                self.access().two_factor_required = required;
                let has_only_password = |user: &UserName| {
                    let row = before.users.get(user);
                    row.is_some_and(|row| row.password.is_some())
                        && !before.two_factor.contains_key(user)
                };
                if required {
                    self.end_logins(has_only_password, None);
                }
                ("cluster".to_owned(), TwoFactorEvent::Required(required))
            }
        };
        Ok(self.permissions_changed(&subject, EventDetail::TwoFactor(event)))
    }

    /// During a wait, a correct code is rejected exactly like a wrong one, so concurrent guesses gain nothing.
    fn use_code(&mut self, user: UserName, code: CodeMatch) -> ChangeResult {
        let mut factor = self.factor(&user)?;
        if let Some(wait) = factor.remaining_wait(self.at) {
            return Err(rejected(TwoFactorError::Throttled(wait)));
        }
        let event = match code {
            CodeMatch::Step(step) if step > factor.last_step => {
                factor.last_step = step;
                factor.wrong_codes = 0;
                None
            }
            CodeMatch::Recovery(hash) if factor.recovery_hashes.contains(&hash) => {
                factor.recovery_hashes.retain(|other| *other != hash);
                factor.wrong_codes = 0;
                let left = factor.recovery_hashes.len() as u32;
                Some(TwoFactorEvent::RecoveryCodeUsed { left })
            }
            CodeMatch::Step(_) | CodeMatch::Recovery(_) => {
                return Err(rejected(TwoFactorError::CodeUsed));
            }
            CodeMatch::Wrong => {
                factor.wrong_codes = factor.wrong_codes.saturating_add(1);
                factor.last_wrong_at = self.at;
                (factor.wrong_codes == WRONG_CODES_BURST).then_some(TwoFactorEvent::Throttled)
            }
        };
        self.store_factor(&user, factor);
        if let Some(event) = event {
            let detail = EventDetail::TwoFactor(event);
            self.event(
                EventKind::AccessChanged,
                &format!("user/{user}"),
                detail,
                None,
            );
        }
        Ok(self.done())
    }

    fn factor(&self, user: &UserName) -> Result<TwoFactor, ApplyResult> {
        let row = self.state.access.two_factor.get(user);
        row.map(|row| TwoFactor::clone(row))
            .ok_or_else(|| rejected(TwoFactorError::NotEnabled(user.clone())))
    }

    fn store_factor(&mut self, user: &UserName, factor: TwoFactor) {
        self.access()
            .two_factor
            .insert(user.clone(), Arc::new(factor));
    }
}
