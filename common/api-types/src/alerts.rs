//! API types for alerts, alert rules and silences.

use optimus_common::alert::AlertRuleSpec;
use optimus_common::ids::Name;
pub use optimus_common::model::alerts::*;
use optimus_common::time::Span;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The longest silence.
pub const SILENCE_MAX: Span = Span::secs(30 * 24 * 3600);
/// Maximum length of the comment of a silence.
pub const SILENCE_TEXT_MAX: usize = 255;

/// Where a rule is defined. Within one scope, a later source in this list replaces an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlertRuleSource {
    /// Built in.
    Default,
    ProjectFile,
    /// Set with the API, the CLI or the console. Only such a rule can be removed.
    Api,
}

/// An alert rule. Of the rules with one name, the one with the narrowest scope applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertRule {
    pub name: Name,
    pub scope: AlertScope,
    pub source: AlertRuleSource,
    pub spec: AlertRuleSpec,
}

/// A new silence. Without `rule`, `scope` and `node`, it matches every alert.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SilenceRequest {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<AlertScope>,
    /// The name of a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// How long the silence lasts: at most 30 days.
    #[serde(rename = "for")]
    pub duration: Span,
    #[serde(default)]
    pub comment: String,
}
