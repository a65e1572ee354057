//! Sends the requests that can create a release, with the hazards that the user accepts.

use std::time::Instant;

use optimus_api_types::v1::{Accepting, HazardNames};
use optimus_common::reason::code;
use optimus_common::spec::PULL_DURATION_MAX;
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{ApiResponse, Session};
use crate::ui::confirm;
use crate::ui::error::Failure;

/// A request that passes admission on the server.
pub struct Change<'a> {
    pub method: Method,
    pub path: &'a str,
    pub query: &'a [(&'a str, String)],
    /// Accepted in addition to the hazards of the command line.
    pub accept: HazardNames,
    pub headline: &'a str,
}

impl<'a> Change<'a> {
    pub fn post(path: &'a str, headline: &'a str) -> Self {
        Change {
            method: Method::POST,
            path,
            query: &[],
            accept: HazardNames::new(),
            headline,
        }
    }

    pub fn put(path: &'a str, headline: &'a str) -> Self {
        Change {
            method: Method::PUT,
            ..Change::post(path, headline)
        }
    }

    #[must_use]
    pub fn query(self, query: &'a [(&'a str, String)]) -> Self {
        Change { query, ..self }
    }

    /// Sends the request. It is repeated while a node pulls an image that the server must inspect, and when the user accepts
    /// the hazards that hold it.
    pub async fn send<T: DeserializeOwned>(
        mut self,
        session: &Session,
        body: &impl Serialize,
    ) -> Result<ApiResponse<T>, Failure> {
        self.accept.extend(&session.accepted);
        let started = Instant::now();
        loop {
            let body = Accepting {
                body,
                accept: &self.accept,
            };
            let sent = (session.client).update(
                self.method.clone(),
                self.path,
                self.query,
                &body,
                self.headline,
            );
            let failure = match sent.await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let is_pulling = failure.code.as_deref() == Some(code::IMAGE_PENDING.code);
            if is_pulling && started.elapsed() < PULL_DURATION_MAX.as_duration() {
                (failure.causes.iter()).for_each(|cause| session.terminal.note(cause));
            } else if confirm::accepts(&session.terminal, &failure)? {
                self.accept.extend(failure.hazards);
            } else {
                return Err(failure);
            }
        }
    }
}
