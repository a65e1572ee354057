//! Placement rules for the scheduler: constraints, affinities, spread and device requests.
//!
//! Each rule is one line, such as `label.zone in a, b`. Rules are also stored as lines, so the API shows what the file
//! said. A rule that parsed in the file always parses later.
//!
//! ```text
//! constraint  ATTRIBUTE OPERATOR VALUE      arch = amd64        label.ssd exists      kernel.version >= 5.10
//! affinity    WEIGHT CONSTRAINT             +50 label.disk = ssd                      -20 label.zone = c
//! spread      ATTRIBUTE [VALUE PERCENT, …]  label.zone          label.zone a 70%, b 30%
//! device      [COUNT] TYPE [where …]        nvidia/gpu          2 gpu where memory >= 16G and model ~ A100
//! ```

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::error::{nearest, printable};
use crate::ids::Name;
use crate::units::Bytes;

/// The default priority. A replica can be preempted by one whose priority is at least ten points higher.
pub const DEFAULT_PRIORITY: u8 = 50;
/// Maximum number of rules of one kind.
pub const RULES_MAX: usize = 32;
/// Maximum length of a rule.
pub const RULE_MAX: usize = 512;
/// Maximum size of a compiled pattern, since patterns are user input.
const PATTERN_SIZE_MAX: usize = 256 << 10;

/// A workload's requirements for its nodes, other than CPU, memory and ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Placement {
    /// Constraints that a node must all meet, such as `arch = amd64`, `label.zone in a, b` or `kernel.version >= 5.10`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub constraints: Vec<Constraint>,
    /// Node preferences, each with a weight from -100 to 100, such as `+50 label.disk = ssd`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub affinity: Vec<Affinity>,
    /// Workloads in the same project and environment whose nodes should be avoided if possible.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub anti_affinity: Vec<Name>,
    /// Attributes to spread the replicas across, either evenly or by percentage: `label.zone a 70%, b 30%`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub spread: Vec<Spread>,
    /// Place at most one replica on each node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub distinct_hosts: bool,
    /// Never run two replicas of the same slot at once, even on different nodes. A replica is killed when its node has
    /// not reached a server for the lease time (8 s), and is replaced only after that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exclusive: bool,
    /// The node pool to run in. Defaults to `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Name>,
    /// The priority, from 0 to 100. Higher priorities are placed first and may preempt lower ones.
    #[serde(default = "usual_priority", skip_serializing_if = "is_usual_priority")]
    pub priority: u8,
    /// Disk reserved on the node.
    #[serde(default, skip_serializing_if = "no_bytes")]
    pub disk: Bytes,
    /// Devices to assign exclusively to each replica, such as `2 nvidia/gpu where memory >= 16G`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub devices: Vec<DeviceRequest>,
    /// The devices assigned to a replica. They are set only in the spec sent to its agent, and cannot be set in a
    /// project file.
    #[serde(rename = "given", default, skip_serializing_if = "Vec::is_empty")]
    #[schema(ignore)]
    pub assigned_devices: Vec<AssignedDevice>,
    /// The volumes that the replicas use. Replicas run on the node that stores them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Name>,
    /// The volumes that several replicas may use at once. Any other volume is used by one service replica at a time,
    /// and the next replica waits for it to exit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared: Vec<Name>,
    /// The size limit of each volume. A warning is raised at 90%. A file system with project quotas also enforces the
    /// limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sizes: BTreeMap<Name, Bytes>,
    /// The mount paths of volumes. A volume that is not listed is available only through `OPTIMUS_VOLUME_NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<VolumeMount>,
    /// The volumes whose mount path is a single file. The volume holds that file and, for a database, its journals.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_mounts: Vec<Name>,
    /// The supported architectures. If empty, any architecture is allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub arch: Vec<String>,
}

fn usual_priority() -> u8 {
    DEFAULT_PRIORITY
}
fn is_usual_priority(priority: &u8) -> bool {
    *priority == DEFAULT_PRIORITY
}
fn no_bytes(bytes: &Bytes) -> bool {
    bytes.0 == 0
}

impl Default for Placement {
    fn default() -> Self {
        Placement {
            constraints: vec![],
            affinity: vec![],
            anti_affinity: vec![],
            spread: vec![],
            distinct_hosts: false,
            exclusive: false,
            pool: None,
            priority: DEFAULT_PRIORITY,
            disk: Bytes(0),
            devices: vec![],
            assigned_devices: vec![],
            volumes: vec![],
            shared: vec![],
            sizes: BTreeMap::new(),
            mounts: vec![],
            file_mounts: vec![],
            arch: vec![],
        }
    }
}

impl Placement {
    /// Returns whether all placement settings have their default values.
    pub fn is_default(&self) -> bool {
        *self == Placement::default()
    }
}

/// The node attribute that a rule tests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attribute {
    /// A label set by the node's operator, such as `label.zone`.
    Label(String),
    /// An attribute detected by the agent, such as `attr.kernel.version`, or `kernel.version` for short.
    Attr(String),
    Node(NodeField),
}

/// A built-in field that every node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeField {
    Arch,
    Name,
    Id,
    Pool,
    Cgroup,
    Address,
    Cpu,
    Memory,
    Disk,
}

const NODE_FIELDS: [(&str, NodeField); 9] = [
    ("arch", NodeField::Arch),
    ("name", NodeField::Name),
    ("id", NodeField::Id),
    ("pool", NodeField::Pool),
    ("cgroup", NodeField::Cgroup),
    ("address", NodeField::Address),
    ("cpu", NodeField::Cpu),
    ("memory", NodeField::Memory),
    ("disk", NodeField::Disk),
];

/// The prefixes of detected attributes, before which `attr.` may be omitted.
const DETECTED_PREFIXES: [&str; 7] = [
    "kernel",
    "os",
    "cpu",
    "cgroup",
    "driver",
    "hostname",
    "toolchain",
];

impl Attribute {
    /// Returns whether the attribute can differ between nodes of the same class.
    pub fn is_node_specific(&self) -> bool {
        match self {
            Attribute::Node(field) => {
                matches!(field, NodeField::Name | NodeField::Id | NodeField::Address)
            }
            Attribute::Attr(name) => name == "hostname",
            Attribute::Label(_) => false,
        }
    }
}

impl FromStr for Attribute {
    type Err = RuleError;
    fn from_str(text: &str) -> Result<Self, RuleError> {
        let shown = printable(text);
        let (root, rest) = text.split_once('.').unwrap_or((text, ""));
        match (root, rest) {
            ("label" | "attr" | "node", "") => Err(RuleError::new(format!(
                "`{shown}` is an incomplete attribute"
            ))
            .hint(format!("write `{root}.NAME`"))),
            ("label", name) => Ok(Attribute::Label(name.into())),
            ("attr", name) => Ok(Attribute::Attr(name.into())),
            ("node", name) => NODE_FIELDS
                .iter()
                .find(|(known, _)| *known == name)
                .map(|(_, f)| Attribute::Node(*f))
                .ok_or_else(|| {
                    let known: Vec<&str> = NODE_FIELDS.iter().map(|(name, _)| *name).collect();
                    let suggestion = nearest(name, &known).map_or_else(
                        || format!("valid fields: {}", known.join(", ")),
                        |k| format!("did you mean `node.{k}`?"),
                    );
                    RuleError::new(format!("unknown node field `{}`", printable(name)))
                        .hint(suggestion)
                }),
            ("arch", "") => Ok(Attribute::Node(NodeField::Arch)),
            ("hostname", "") => Ok(Attribute::Attr("hostname".into())),
            (root, rest) if DETECTED_PREFIXES.contains(&root) && !rest.is_empty() => {
                Ok(Attribute::Attr(text.into()))
            }
            _ => {
                let hint = if rest.is_empty() && nearest(root, &["arch"]).is_some() {
                    "did you mean `arch`?".to_owned()
                } else {
                    format!(
                        "write `label.{shown}` for a label, or `attr.{shown}` for an attribute that the agent detects"
                    )
                };
                Err(RuleError::new(format!("unknown node attribute `{shown}`")).hint(hint))
            }
        }
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Attribute::Label(name) => write!(f, "label.{name}"),
            Attribute::Attr(name)
                if DETECTED_PREFIXES.contains(&name.split('.').next().unwrap_or("")) =>
            {
                write!(f, "{name}")
            }
            Attribute::Attr(name) => write!(f, "attr.{name}"),
            Attribute::Node(NodeField::Arch) => write!(f, "arch"),
            Attribute::Node(field) => {
                write!(
                    f,
                    "node.{}",
                    NODE_FIELDS
                        .iter()
                        .find(|(_, f)| f == field)
                        .map_or("", |(name, _)| name)
                )
            }
        }
    }
}

/// A predicate on an attribute's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValuePredicate {
    Equal(String),
    NotEqual(String),
    /// Compares as versions, numerically by component. A size such as `16G` is compared in bytes.
    Compare(ComparisonOperator, String),
    /// The ASCII regular expression matches any part of the value. Use `^` and `$` to anchor it.
    Matches(String),
    DoesNotMatch(String),
    In(Vec<String>),
    NotIn(Vec<String>),
    /// The value is a comma-separated list that contains all of these items.
    Contains(Vec<String>),
    /// All comparisons hold, as in `version >= 1.2, < 2`.
    Version(Vec<(ComparisonOperator, String)>),
    Exists,
    NotExists,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ComparisonOperator {
    Less,
    LessOrEqual,
    Equal,
    GreaterOrEqual,
    Greater,
}

const COMPARISON_OPERATORS: [(&str, ComparisonOperator); 5] = [
    ("<=", ComparisonOperator::LessOrEqual),
    (">=", ComparisonOperator::GreaterOrEqual),
    ("<", ComparisonOperator::Less),
    (">", ComparisonOperator::Greater),
    ("=", ComparisonOperator::Equal),
];

impl ComparisonOperator {
    fn accepts(self, found: Ordering) -> bool {
        match self {
            ComparisonOperator::Less => found.is_lt(),
            ComparisonOperator::LessOrEqual => found.is_le(),
            ComparisonOperator::Equal => found.is_eq(),
            ComparisonOperator::GreaterOrEqual => found.is_ge(),
            ComparisonOperator::Greater => found.is_gt(),
        }
    }
    fn symbol(self) -> &'static str {
        COMPARISON_OPERATORS
            .iter()
            .find(|(_, operator)| *operator == self)
            .map_or("", |(symbol_text, _)| symbol_text)
    }
}

/// Parses the leading numbers of a version or size. Returns `None` if the text does not start with a number.
fn quantity(text: &str) -> Option<Vec<u64>> {
    let text = text.trim();
    if text.ends_with(['K', 'M', 'G', 'T'])
        && let Ok(bytes) = text.parse::<Bytes>()
    {
        return Some(vec![bytes.0]);
    }
    let mut parts = Vec::new();
    for part in text.strip_prefix('v').unwrap_or(text).split('.').take(8) {
        let digits = part.bytes().take_while(u8::is_ascii_digit).count();
        if digits == 0 {
            break;
        }
        parts.push(part[..digits].parse().ok()?);
        if digits < part.len() {
            break; // in `0-23-amd64`, the rest is a build suffix
        }
    }
    (!parts.is_empty()).then_some(parts)
}

/// Compares two versions. Returns `None` if either does not start with a number.
fn compare(left: &str, right: &str) -> Option<Ordering> {
    let left = quantity(left)?;
    let right = quantity(right)?;
    let parts = left.len().max(right.len());
    let at = |list: &[u64], n: usize| list.get(n).copied().unwrap_or(0);
    Some(
        (0..parts)
            .map(|n| at(&left, n).cmp(&at(&right, n)))
            .find(|o| o.is_ne())
            .unwrap_or(Ordering::Equal),
    )
}

/// Compiles a pattern as ASCII only, so that all servers agree regardless of their Unicode tables.
fn pattern(text: &str) -> Result<regex::bytes::Regex, String> {
    regex::bytes::RegexBuilder::new(text)
        .unicode(false)
        .size_limit(PATTERN_SIZE_MAX)
        .build()
        .map_err(|error| match error {
            regex::Error::CompiledTooBig(_) => "the pattern is too large".to_owned(),
            other => other
                .to_string()
                .lines()
                .last()
                .unwrap_or("")
                .trim_start_matches("error: ")
                .to_owned(),
        })
}

impl ValuePredicate {
    /// Evaluates the predicate. `None` means that the node does not have the attribute.
    pub fn evaluate(&self, value: Option<&str>) -> bool {
        let is = |expected: &String| value == Some(expected.as_str());
        let matches = |text: &str| {
            value.is_some_and(|v| pattern(text).is_ok_and(|p| p.is_match(v.as_bytes())))
        };
        let compares = |operator: &ComparisonOperator, to: &str| {
            value
                .and_then(|v| compare(v, to))
                .is_some_and(|found| operator.accepts(found))
        };
        match self {
            ValuePredicate::Equal(expected) => is(expected),
            ValuePredicate::NotEqual(other) => !is(other),
            ValuePredicate::Compare(operator, to) => compares(operator, to),
            ValuePredicate::Matches(text) => matches(text),
            ValuePredicate::DoesNotMatch(text) => !matches(text),
            ValuePredicate::In(list) => list.iter().any(is),
            ValuePredicate::NotIn(list) => !list.iter().any(is),
            ValuePredicate::Contains(expected) => value.is_some_and(|v| {
                expected
                    .iter()
                    .all(|w| v.split(',').any(|part| part.trim() == w))
            }),
            ValuePredicate::Version(range) => {
                range.iter().all(|(operator, to)| compares(operator, to))
            }
            ValuePredicate::Exists => value.is_some(),
            ValuePredicate::NotExists => value.is_none(),
        }
    }
}

/// A rule on one node attribute. It is serialized as its text form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Constraint {
    pub attribute: Attribute,
    pub test: ValuePredicate,
}

/// A soft constraint. The weight is from -100 to 100 and is never 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Affinity {
    pub weight: i8,
    pub rule: Constraint,
}

/// An attribute across whose values the replicas are spread.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Spread {
    pub attribute: Attribute,
    /// The target percentage per value, at most 100 in total. All other values share the remainder. If empty, replicas
    /// are spread evenly.
    pub targets: Vec<(String, u8)>,
}

/// A request for devices to assign exclusively to each replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DeviceRequest {
    pub count: u32,
    /// `gpu`, `nvidia/gpu` or `nvidia/gpu/a100`.
    pub kind: String,
    /// Conditions on the devices' attributes.
    pub rules: Vec<(String, ValuePredicate)>,
}

/// A device assigned exclusively to a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = GivenDevice)]
pub struct AssignedDevice {
    /// The device type, for example `nvidia/gpu/a100`.
    pub kind: String,
    pub id: String,
}

/// The path at which a volume is mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeMount {
    /// One of `volumes`.
    pub volume: Name,
    /// An absolute path, whose mount point is created on the node if it is missing. For a process that runs from an
    /// artifact, it can also be relative to the working directory.
    pub path: String,
}

/// An entry of `volumes`, such as `data`, `data 10G`, `data at /var/lib/shop`, `data at file shop.db` or `shared data 10G at /var/lib/shop`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VolumeEntry {
    pub name: Name,
    pub shared: bool,
    pub size: Option<Bytes>,
    pub path: Option<String>,
    pub is_file: bool,
}

impl FromStr for VolumeEntry {
    type Err = RuleError;
    fn from_str(text: &str) -> Result<Self, RuleError> {
        let (name, path) = match text.trim().split_once(" at ") {
            Some((name, path)) => (name.trim(), Some(path.trim())),
            None => (text.trim(), None),
        };
        let (name, shared) = name
            .strip_prefix("shared ")
            .map_or((name, false), |name| (name.trim(), true));
        let (name, size) = name
            .split_once(' ')
            .map_or((name, None), |(name, size)| (name, Some(size.trim())));
        let usage = |error: String| {
            RuleError::new(error).hint("write `NAME`, `NAME SIZE` or `NAME at PATH`")
        };
        let size = size
            .map(|size| {
                size.parse::<Bytes>()
                    .map_err(|error| usage(error.to_string()))
            })
            .transpose()?;
        let name = Name::new(name).map_err(|error| usage(error.to_string()))?;
        let file = path.and_then(|path| path.strip_prefix("file "));
        Ok(VolumeEntry {
            name,
            shared,
            size,
            path: file.map(str::trim).or(path).map(str::to_owned),
            is_file: file.is_some(),
        })
    }
}

/// Returns the reason why a volume cannot be mounted at the absolute `path`, if any.
pub(super) fn mount_path_error(path: &str) -> Option<&'static str> {
    const SYSTEM_DIRS: [&str; 4] = ["/proc", "/sys", "/dev", "/run"];
    let parts: Vec<&str> = path.trim_end_matches('/').split('/').skip(1).collect();
    let is_under = |root: &str| {
        path.strip_prefix(root)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    match path {
        path if !path.starts_with('/') => Some("the path must start with /"),
        path if path.len() > RULE_MAX || path.contains(char::is_control) => {
            Some("the path is too long or contains control characters")
        }
        _ if parts.is_empty() => Some("the root directory cannot be a mount point"),
        _ if parts.iter().any(|part| matches!(*part, "" | "." | "..")) => {
            Some("the path must not contain `.`, `..` or double slashes")
        }
        _ if SYSTEM_DIRS.iter().any(|root| is_under(root)) => {
            Some("/proc, /sys, /dev and /run are reserved for the system")
        }
        _ => None,
    }
}

/// An error from parsing a rule, with an optional hint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RuleError {
    pub message: String,
    pub hint: Option<String>,
}

impl RuleError {
    fn new(message: impl Into<String>) -> Self {
        RuleError {
            message: message.into(),
            hint: None,
        }
    }
    fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

/// Splits a rule into its leading name and the rest.
fn split_name(text: &str) -> (&str, &str) {
    let end = text
        .find(|c: char| !(c.is_ascii_alphanumeric() || "._-/".contains(c)))
        .unwrap_or(text.len());
    (&text[..end], text[end..].trim_start())
}

fn check_rule_text(text: &str) -> Result<&str, RuleError> {
    let text = text.trim();
    match text {
        "" => Err(RuleError::new("the rule is empty")),
        long if long.len() > RULE_MAX => Err(RuleError::new(format!(
            "the rule is longer than {RULE_MAX} bytes"
        ))),
        text if text.chars().any(char::is_control) => {
            Err(RuleError::new("the rule contains control characters"))
        }
        text => Ok(text),
    }
}

fn split_list(text: &str) -> Result<Vec<String>, RuleError> {
    let list: Vec<String> = text.split(',').map(|part| part.trim().to_owned()).collect();
    match list.iter().any(String::is_empty) {
        true => Err(RuleError::new("the list has an empty item")
            .hint("separate the values with commas: a, b")),
        false => Ok(list),
    }
}

const OPERATORS: &str =
    "=, !=, <, <=, >, >=, ~, !~, in, not in, contains, version, exists, not exists";

/// Parses `OPERATOR VALUE`.
fn parse_predicate(subject: &str, text: &str) -> Result<ValuePredicate, RuleError> {
    let shown = printable(subject);
    let required_value = |value: &str, symbol_text: &str| match value.trim() {
        "" => Err(
            RuleError::new(format!("missing value after `{shown} {symbol_text}`"))
                .hint(format!("write `{shown} {symbol_text} VALUE`")),
        ),
        value => Ok(value.to_owned()),
    };
    let number = |value: &str, symbol_text: &str| {
        let value = required_value(value, symbol_text)?;
        match quantity(&value) {
            Some(_) => Ok(value),
            None => Err(RuleError::new(format!(
                "`{}` is not a number, version or size, so it cannot be compared with {symbol_text}",
                printable(&value)
            ))
            .hint("for example `5.10` or `16G`")),
        }
    };
    let matcher = |value: &str, symbol_text: &str| {
        let value = required_value(value, symbol_text)?;
        match pattern(&value) {
            Ok(_) => Ok(value),
            Err(why) => Err(RuleError::new(format!(
                "`{}` is not a valid regular expression: {why}",
                printable(&value)
            ))),
        }
    };
    let words: Vec<&str> = text.splitn(3, char::is_whitespace).collect();
    let after = |word: &str| text[word.len()..].trim_start();
    match words.as_slice() {
        ["exists"] => return Ok(ValuePredicate::Exists),
        ["not", "exists"] => return Ok(ValuePredicate::NotExists),
        ["exists", ..] | ["not", "exists", ..] => {
            return Err(RuleError::new(format!(
                "`{shown} exists` does not take a value"
            )));
        }
        ["in", ..] => {
            return Ok(ValuePredicate::In(split_list(&required_value(
                after("in"),
                "in",
            )?)?));
        }
        ["not", "in", ..] => {
            return Ok(ValuePredicate::NotIn(split_list(&required_value(
                after("not").strip_prefix("in").unwrap_or(""),
                "not in",
            )?)?));
        }
        ["contains", ..] => {
            return Ok(ValuePredicate::Contains(split_list(&required_value(
                after("contains"),
                "contains",
            )?)?));
        }
        ["version", ..] => {
            let mut range = Vec::new();
            for part in split_list(&required_value(after("version"), "version")?)? {
                let (symbol_text, operator) = *COMPARISON_OPERATORS
                    .iter()
                    .find(|(symbol_text, _)| part.starts_with(symbol_text))
                    .unwrap_or(&("", ComparisonOperator::Equal));
                range.push((operator, number(&part[symbol_text.len()..], "version")?));
            }
            return Ok(ValuePredicate::Version(range));
        }
        _ => {}
    }
    let signs = ["==", "!=", "!~", "<=", ">=", "=", "<", ">", "~"];
    let Some(symbol_text) = signs
        .into_iter()
        .find(|symbol_text| text.starts_with(symbol_text))
    else {
        let first = words.first().copied().unwrap_or("");
        let message = match first {
            "" => format!("missing operator after `{shown}`"),
            word => format!("unknown operator `{}`", printable(word)),
        };
        return Err(RuleError::new(message).hint(format!("valid operators: {OPERATORS}")));
    };
    let value = &text[symbol_text.len()..];
    Ok(match symbol_text {
        "=" | "==" => ValuePredicate::Equal(required_value(value, "=")?),
        "!=" => ValuePredicate::NotEqual(required_value(value, symbol_text)?),
        "~" => ValuePredicate::Matches(matcher(value, symbol_text)?),
        "!~" => ValuePredicate::DoesNotMatch(matcher(value, symbol_text)?),
        _ => {
            let operator = COMPARISON_OPERATORS
                .iter()
                .find(|(known, _)| *known == symbol_text)
                .map_or(ComparisonOperator::Equal, |(_, operator)| *operator);
            ValuePredicate::Compare(operator, number(value, symbol_text)?)
        }
    })
}

impl fmt::Display for ValuePredicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ValuePredicate::Equal(value) => write!(f, "= {value}"),
            ValuePredicate::NotEqual(value) => write!(f, "!= {value}"),
            ValuePredicate::Compare(operator, value) => write!(f, "{} {value}", operator.symbol()),
            ValuePredicate::Matches(text) => write!(f, "~ {text}"),
            ValuePredicate::DoesNotMatch(text) => write!(f, "!~ {text}"),
            ValuePredicate::In(list) => write!(f, "in {}", list.join(", ")),
            ValuePredicate::NotIn(list) => write!(f, "not in {}", list.join(", ")),
            ValuePredicate::Contains(list) => write!(f, "contains {}", list.join(", ")),
            ValuePredicate::Version(range) => {
                let parts: Vec<String> = range
                    .iter()
                    .map(|(operator, value)| format!("{} {value}", operator.symbol()))
                    .collect();
                write!(f, "version {}", parts.join(", "))
            }
            ValuePredicate::Exists => write!(f, "exists"),
            ValuePredicate::NotExists => write!(f, "not exists"),
        }
    }
}

impl FromStr for Constraint {
    type Err = RuleError;
    fn from_str(text: &str) -> Result<Self, RuleError> {
        let text = check_rule_text(text)?;
        let (name, rest) = split_name(text);
        if name.is_empty() {
            return Err(RuleError::new(format!(
                "`{}` does not begin with an attribute",
                printable(text)
            ))
            .hint("for example \"label.zone = a\""));
        }
        Ok(Constraint {
            attribute: name.parse()?,
            test: parse_predicate(name, rest)?,
        })
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.attribute, self.test)
    }
}

impl FromStr for Affinity {
    type Err = RuleError;
    fn from_str(text: &str) -> Result<Self, RuleError> {
        let text = check_rule_text(text)?;
        let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let weight = word.parse::<i32>().map_err(|_| {
            RuleError::new(format!(
                "`{}` does not begin with a weight",
                printable(text)
            ))
            .hint(format!(
                "write \"+50 {}\"; the weight is from -100 to 100",
                printable(text)
            ))
        })?;
        if weight == 0 || !(-100..=100).contains(&weight) {
            let message = format!("the weight must be from -100 to 100 and not 0; got {weight}");
            return Err(RuleError::new(message).hint(
                "use 100 to strongly prefer matching nodes, or -100 to strongly avoid them",
            ));
        }
        Ok(Affinity {
            weight: weight as i8,
            rule: rest.parse()?,
        })
    }
}

impl fmt::Display for Affinity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:+} {}", self.weight, self.rule)
    }
}

impl FromStr for Spread {
    type Err = RuleError;
    fn from_str(text: &str) -> Result<Self, RuleError> {
        let text = check_rule_text(text)?;
        let (name, rest) = split_name(text);
        let attribute = name.parse()?;
        let mut targets: Vec<(String, u8)> = Vec::new();
        for part in if rest.is_empty() {
            vec![]
        } else {
            split_list(rest)?
        } {
            let target = part
                .rsplit_once(char::is_whitespace)
                .and_then(|(value, share)| {
                    let share = share
                        .strip_suffix('%')?
                        .parse()
                        .ok()
                        .filter(|s| (1..=100).contains(s))?;
                    Some((value.trim().to_owned(), share))
                });
            let Some(target) = target else {
                return Err(RuleError::new(format!(
                    "`{}` is not a valid spread target",
                    printable(&part)
                ))
                .hint(format!(
                    "write `{name} VALUE 70%, OTHER 30%`, or only `{name}` for an even spread"
                )));
            };
            if targets.iter().any(|(value, _)| *value == target.0) {
                return Err(RuleError::new(format!(
                    "`{}` has more than one percentage",
                    printable(&target.0)
                )));
            }
            targets.push(target);
        }
        let sum: u32 = targets.iter().map(|(_, share)| u32::from(*share)).sum();
        if sum > 100 {
            return Err(RuleError::new(format!(
                "the percentages for `{name}` add up to {sum}%, which is more than 100%"
            )));
        }
        Ok(Spread { attribute, targets })
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.attribute)?;
        for (n, (value, share)) in self.targets.iter().enumerate() {
            write!(f, "{} {value} {share}%", if n == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

impl FromStr for DeviceRequest {
    type Err = RuleError;
    fn from_str(text: &str) -> Result<Self, RuleError> {
        let text = check_rule_text(text)?;
        let (first, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let (count, named) = match first.parse::<u32>() {
            Ok(count) => (count, rest.trim_start()),
            Err(_) => (1, text),
        };
        let (kind, rest) = split_name(named);
        if !(1..=64).contains(&count) {
            return Err(RuleError::new(format!(
                "a replica can request 1 to 64 devices of a kind, not {count}"
            )));
        }
        if kind.is_empty() || kind.split('/').count() > 3 || kind.split('/').any(str::is_empty) {
            return Err(RuleError::new(format!(
                "`{}` does not specify a valid device kind",
                printable(text)
            ))
            .hint("write \"gpu\", \"nvidia/gpu\" or \"2 nvidia/gpu/a100\""));
        }
        let mut rules = Vec::new();
        if !rest.is_empty() {
            let Some(conditions) = rest.strip_prefix("where ") else {
                return Err(RuleError::new(format!(
                    "unexpected `{}` after the device kind",
                    printable(rest)
                ))
                .hint(format!(
                    "write \"{kind} where memory >= 16G and model ~ A100\""
                )));
            };
            for condition in conditions.split(" and ") {
                let (name, rest) = split_name(condition.trim());
                rules.push((name.to_owned(), parse_predicate(name, rest)?));
            }
        }
        Ok(DeviceRequest {
            count,
            kind: kind.into(),
            rules,
        })
    }
}

impl fmt::Display for DeviceRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.count, self.kind)?;
        for (n, (name, test)) in self.rules.iter().enumerate() {
            write!(f, " {} {name} {test}", if n == 0 { "where" } else { "and" })?;
        }
        Ok(())
    }
}

/// Implements the string conversions that serialize a rule as its text form.
macro_rules! impl_string_conversions {
    ($($rule:ty),+) => {$(
        impl TryFrom<String> for $rule {
            type Error = RuleError;
            fn try_from(text: String) -> Result<Self, RuleError> {
                text.parse()
            }
        }
        impl From<$rule> for String {
            fn from(rule: $rule) -> String {
                rule.to_string()
            }
        }
    )+};
}
impl_string_conversions!(Constraint, Affinity, Spread, DeviceRequest);

/// Normalizes the aliases of an architecture to one name.
pub fn architecture(text: &str) -> &str {
    match text {
        "x86_64" | "x64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "armv7l" | "armhf" => "arm",
        "i686" | "i386" => "386",
        other => other,
    }
}

#[cfg(test)]
mod tests;
