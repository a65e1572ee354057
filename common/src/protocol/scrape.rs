//! Frames with which a server reads the application metrics that an agent has scraped.

use serde::{Deserialize, Serialize};

use crate::exposition::{self, Family, ParseError};
use crate::ids::AllocId;
use crate::time::{Span, Timestamp};

/// Maximum number of replicas in a [`ScrapeRequest`].
pub const SCRAPE_REQUEST_MAX: usize = 2048;
/// Maximum size of a [`Scrape`] frame.
pub const SCRAPE_FRAME_MAX: usize = exposition::SIZE_MAX + (64 << 10);

/// Requests the latest scrapes. The agent responds with one [`Scrape`] for each listed replica that has one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrapeRequest {
    pub allocs: Vec<AllocId>,
    /// If false, [`Scrape::families`] is left empty.
    pub with_samples: bool,
}

/// The result of scraping one replica once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Scrape {
    pub alloc: AllocId,
    /// When the scrape began. It is the timestamp of every sample.
    pub at: Timestamp,
    pub took: Span,
    /// The number of samples, also if they are left out.
    pub series: u32,
    pub error: Option<ScrapeError>,
    /// Empty if the scrape failed.
    pub families: Vec<Family>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrapeError {
    /// The kind of failure, such as `too_many_series`.
    pub code: String,
    pub message: String,
}

impl ScrapeError {
    pub fn new(code: &str, message: impl Into<String>) -> Self {
        ScrapeError {
            code: code.to_owned(),
            message: message.into(),
        }
    }
}

impl From<ParseError> for ScrapeError {
    fn from(error: ParseError) -> Self {
        let code = match error {
            ParseError::TooManySeries(_) => "too_many_series",
            ParseError::TooLarge => "too_large",
            ParseError::Syntax { .. } => "invalid_format",
        };
        ScrapeError::new(code, error.to_string())
    }
}
