//! Enforces the `logs` permission on [workload text](optimus_common::workload_text) in responses.
//!
//! Handlers do not check it. Every JSON body, list item, stream frame and error passes through [`LogAccess`], and list
//! filters see only what the response would show.

use optimus_api_types::log_filter::{self, Owner};
use optimus_common::gate::TOKEN_PREFIX;
use optimus_common::workload_text::{self, MARK};
use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::auth::{Permission, Principal, Scope};

/// The workload text that the recipient of a response may read.
#[derive(Debug, Clone)]
pub(crate) enum LogAccess {
    All,
    Limited {
        principal: Principal,
        /// Whether the principal has `logs` in the request's scope. It decides for text that names no project.
        covers_request: bool,
    },
}

/// Serializes as `value`, without the text that `access` does not cover.
pub(crate) struct Filtered<'a, T> {
    access: &'a LogAccess,
    value: T,
}

impl LogAccess {
    /// `scope` is the scope that the request's path names, if any.
    pub fn new(principal: &Principal, scope: Option<&Scope>) -> Self {
        if principal.may(Permission::Logs, &Scope::Everything) {
            return LogAccess::All;
        }
        LogAccess::Limited {
            principal: principal.clone(),
            covers_request: scope.is_some_and(|scope| principal.may(Permission::Logs, scope)),
        }
    }

    pub fn filtered<T: Serialize>(&self, value: T) -> Filtered<'_, T> {
        Filtered {
            access: self,
            value,
        }
    }

    /// Returns the JSON of [`LogAccess::filtered`], but serializes `value` only once.
    pub fn encode<T: Serialize>(&self, value: &T) -> serde_json::Result<String> {
        if matches!(self, LogAccess::All) {
            return serde_json::to_string(value);
        }
        let json = workload_text::to_marked_json(value)?;
        Ok(self.filter_encoded(&json)?.unwrap_or(json))
    }

    /// Like [`LogAccess::encode`], for an item of a list.
    pub fn encode_item<T: Serialize>(&self, item: &T) -> serde_json::Result<Box<RawValue>> {
        match self {
            LogAccess::All => to_raw_value(item),
            LogAccess::Limited { .. } => RawValue::from_string(self.encode(item)?),
        }
    }

    /// Filters a message about the request as a whole.
    pub fn filter_message(&self, message: &mut String) {
        if let LogAccess::Limited {
            covers_request: false,
            ..
        } = self
        {
            workload_text::hide(message);
        }
    }

    /// Filters marked JSON that was encoded once for many recipients. Returns `None` if it can be sent as it is.
    pub fn filter_encoded(&self, json: &str) -> serde_json::Result<Option<String>> {
        Ok(match self {
            LogAccess::All => json.contains(MARK).then(|| json.replace(MARK, "")),
            LogAccess::Limited { .. } => self.filter_json(json)?.map(|value| value.to_string()),
        })
    }

    /// Returns `None` if marked JSON has no workload text to check.
    fn filter_json(&self, json: &str) -> serde_json::Result<Option<Value>> {
        let LogAccess::Limited {
            principal,
            covers_request,
        } = self
        else {
            return Ok(None);
        };
        if !workload_text::may_contain(json) && !json.contains(TOKEN_PREFIX) {
            return Ok(None);
        }
        let may_read = |owner: Owner| {
            Scope::new(Some(owner.project), owner.environment)
                .is_some_and(|scope| principal.may(Permission::Logs, &scope))
        };
        let mut value: Value = serde_json::from_str(json)?;
        log_filter::filter(&mut value, *covers_request, &may_read);
        log_filter::mask_check_tokens(&mut value);
        Ok(Some(value))
    }
}

impl<T: Serialize> Serialize for Filtered<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if matches!(self.access, LogAccess::All) {
            return self.value.serialize(serializer);
        }
        let json = workload_text::to_marked_json(&self.value).map_err(S::Error::custom)?;
        match self.access.filter_json(&json).map_err(S::Error::custom)? {
            Some(filtered) => filtered.serialize(serializer),
            None => self.value.serialize(serializer),
        }
    }
}
