//! The request that a web service without a health check must answer before it gets traffic.
//!
//! An open port proves little, because servers such as gunicorn open theirs before they load the application.

use serde::{Deserialize, Serialize};

use crate::ids::Name;

/// The user agent of the request, and also its path, which no application uses to change data.
pub const USER_AGENT: &str = concat!("optimus-deploy/", env!("CARGO_PKG_VERSION"));

/// What a new replica is sent, and which replies make it ready. The server adds it to the spec for the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstRequest {
    /// The port that serves HTTP. The readiness check connects to it too.
    pub port: Option<Name>,
    /// The service's main URL, if it has one.
    pub url: Option<String>,
    /// Whether the service is known to speak HTTP. Otherwise an open port that stays silent is ready too.
    pub needs_answer: bool,
    /// Whether a 5xx response does not count, because the release that is being replaced gives none.
    pub refuses_errors: bool,
}

/// What a deployed site has answered to its own host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Visit {
    /// No replica answered in time, which proves nothing.
    Unanswered,
    Answered {
        status: u16,
    },
    /// The page says that the program does not accept the host name.
    Refused {
        status: u16,
    },
}

/// The kind of HTTP response with which a replica became ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    Normal,
    ServerError,
}

impl Answer {
    /// Simple servers respond to `HEAD` with 501, which says nothing about their health.
    pub fn of_status(status: u16) -> Answer {
        match status {
            500 | 502..=599 => Answer::ServerError,
            _ => Answer::Normal,
        }
    }
}
