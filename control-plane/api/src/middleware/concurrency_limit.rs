//! Global and per-user concurrency limits for connections, requests, long polls and streams.
//!
//! All users share one pool of permits, and no single user can hold all of them. For connections, the client address
//! counts as the user.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::StatusCode;
use optimus_common::reason::code;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::{ApiError, RETRY_DEFAULT};

type UserCounts = Arc<Mutex<BTreeMap<Arc<str>, usize>>>;

/// A pool of permits with a limit per user.
pub(crate) struct ConcurrencyLimiter {
    /// Name of the limited resource, for error messages.
    resource: &'static str,
    semaphore: Arc<Semaphore>,
    per_user: usize,
    /// Number of permits per user, for users who hold any.
    user_counts: UserCounts,
}

/// One unit of a concurrency limit, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    _global: OwnedSemaphorePermit,
    user: Option<(Arc<str>, UserCounts)>,
}

impl ConcurrencyLimiter {
    pub fn new(resource_name: &'static str, total: usize, per_user: usize) -> Self {
        ConcurrencyLimiter {
            resource: resource_name,
            semaphore: Arc::new(Semaphore::new(total)),
            per_user,
            user_counts: UserCounts::default(),
        }
    }

    /// Creates a limiter in which one user may hold half of the permits.
    pub fn with_half_per_user(resource: &'static str, total: usize) -> Self {
        ConcurrencyLimiter::new(resource, total, total.div_ceil(2))
    }

    /// Acquires a permit for a caller who is not yet identified.
    ///
    /// # Errors
    /// 503 if no permit is available.
    pub fn try_acquire(&self) -> Result<Permit, ApiError> {
        let global = self.semaphore.clone().try_acquire_owned();
        let global = global.map_err(|_| {
            ApiError::overloaded(format!(
                "the server has reached its limit of concurrent {}",
                self.resource
            ))
        })?;
        Ok(Permit {
            _global: global,
            user: None,
        })
    }

    /// Waits for a permit for a caller who is not yet identified.
    pub async fn acquire(&self) -> Permit {
        let global = self
            .semaphore
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        Permit {
            _global: global,
            user: None,
        }
    }

    /// Acquires a permit for `user`.
    ///
    /// # Errors
    /// 503 if no permit is available, 429 if the user is at the per-user limit.
    pub fn try_acquire_for(&self, user: &Arc<str>) -> Result<Permit, ApiError> {
        let mut permit = self.try_acquire()?;
        self.assign(&mut permit, user)?;
        Ok(permit)
    }

    /// Assigns an acquired permit to `user`.
    ///
    /// # Errors
    /// 429 if the user is at the per-user limit.
    pub fn assign(&self, permit: &mut Permit, user: &Arc<str>) -> Result<(), ApiError> {
        let mut counts = self.user_counts.lock();
        let count = counts.get(user).copied().unwrap_or_default();
        if count >= self.per_user {
            let detail = format!(
                "this credential has reached its limit of {count} concurrent {}",
                self.resource
            );
            return Err(
                ApiError::new(StatusCode::TOO_MANY_REQUESTS, code::OVERLOADED, detail)
                    .retry(RETRY_DEFAULT),
            );
        }
        counts.insert(user.clone(), count + 1);
        permit.user = Some((user.clone(), self.user_counts.clone()));
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.unassign();
    }
}

impl Permit {
    /// Stops counting the permit against its user's limit. It still counts against the total.
    pub fn unassign(&mut self) {
        let Some((user, counts)) = self.user.take() else {
            return;
        };
        let mut counts = counts.lock();
        match counts.get_mut(&user) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&user)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn per_user_limit_applies_and_permits_are_released() {
        let limiter = ConcurrencyLimiter::with_half_per_user("requests", 4);
        let ana: Arc<str> = "ana".into();
        let ben: Arc<str> = "ben".into();
        let status = |result: Result<Permit, ApiError>| {
            result.map_or_else(|error| error.status.as_u16(), |_| 200)
        };
        let ana_permits = [
            limiter.try_acquire_for(&ana).unwrap(),
            limiter.try_acquire_for(&ana).unwrap(),
        ];
        assert_eq!(
            (
                status(limiter.try_acquire_for(&ana)),
                status(limiter.try_acquire_for(&ben))
            ),
            (429, 200)
        );
        let anonymous_permits = [
            limiter.try_acquire().unwrap(),
            limiter.try_acquire().unwrap(),
        ];
        assert_eq!(status(limiter.try_acquire_for(&ben)), 503);
        drop((ana_permits, anonymous_permits));
        assert_eq!(status(limiter.try_acquire_for(&ana)), 200);
        assert!(limiter.user_counts.lock().is_empty());
    }
}
