//! Global and per-user concurrency limits for connections, requests, long polls and streams.
//!
//! All users share one pool of permits, and no single user can hold all of them. For connections, the client address
//! counts as the user.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use http::StatusCode;
use optimus_common::reason::code;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::problem::{ApiError, RETRY_DEFAULT};

type Held = Arc<Mutex<BTreeMap<Arc<str>, usize>>>;

/// A pool of permits with a limit per user.
pub(crate) struct Places {
    /// Name of the limited resource, for error messages.
    what: &'static str,
    all: Arc<Semaphore>,
    per_user: usize,
    /// Number of permits per user, for users who hold any.
    held: Held,
}

/// One unit of a concurrency limit, released on drop.
#[derive(Debug)]
pub(crate) struct Place {
    _all: OwnedSemaphorePermit,
    user: Option<(Arc<str>, Held)>,
}

impl Places {
    pub fn new(what: &'static str, all: usize, per_user: usize) -> Self {
        Places { what, all: Arc::new(Semaphore::new(all)), per_user, held: Held::default() }
    }

    /// Creates a limiter in which one user may hold half of the permits.
    pub fn halved(what: &'static str, all: usize) -> Self {
        Places::new(what, all, all.div_ceil(2))
    }

    /// Acquires a permit for a caller who is not yet identified.
    ///
    /// # Errors
    /// 503 if no permit is available.
    pub fn take(&self) -> Result<Place, ApiError> {
        let all = self.all.clone().try_acquire_owned();
        let all = all.map_err(|_| ApiError::overloaded(format!("the server has its fill of {}", self.what)))?;
        Ok(Place { _all: all, user: None })
    }

    /// Waits for a permit for a caller who is not yet identified.
    pub async fn wait(&self) -> Place {
        let all = self.all.clone().acquire_owned().await.expect("nobody closes it");
        Place { _all: all, user: None }
    }

    /// Acquires a permit for `user`.
    ///
    /// # Errors
    /// 503 if no permit is available, 429 if the user is at the per-user limit.
    pub fn take_for(&self, user: &Arc<str>) -> Result<Place, ApiError> {
        let mut place = self.take()?;
        self.belongs(&mut place, user)?;
        Ok(place)
    }

    /// Assigns an acquired permit to `user`.
    ///
    /// # Errors
    /// 429 if the user is at the per-user limit.
    pub fn belongs(&self, place: &mut Place, user: &Arc<str>) -> Result<(), ApiError> {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let count = held.get(user).copied().unwrap_or_default();
        if count >= self.per_user {
            let detail = format!("{count} {} are open with this credential already, as many as may", self.what);
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, code::OVERLOADED, detail).retry(RETRY_DEFAULT));
        }
        held.insert(user.clone(), count + 1);
        place.user = Some((user.clone(), self.held.clone()));
        Ok(())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let Some((user, held)) = self.user.take() else { return };
        let mut held = held.lock().unwrap_or_else(PoisonError::into_inner);
        match held.get_mut(&user) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(held.remove(&user)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn nobody_takes_every_place_and_each_comes_back() {
        let places = Places::halved("requests", 4);
        let (ana, ben): (Arc<str>, Arc<str>) = ("ana".into(), "ben".into());
        let status = |taken: Result<Place, ApiError>| taken.map_or_else(|error| error.status.as_u16(), |_| 200);
        let hers = [places.take_for(&ana).unwrap(), places.take_for(&ana).unwrap()];
        assert_eq!((status(places.take_for(&ana)), status(places.take_for(&ben))), (429, 200));
        let unknown = [places.take().unwrap(), places.take().unwrap()];
        assert_eq!(status(places.take_for(&ben)), 503);
        drop((hers, unknown));
        assert_eq!(status(places.take_for(&ana)), 200);
        assert!(places.held.lock().unwrap().is_empty());
    }
}
