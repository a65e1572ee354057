//! CPU and byte quantities, with their parsing and formatting.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// An amount of CPU, stored in thousandths of a core. It is written in cores, such as `0.5`, in both TOML and JSON.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, utoipa::ToSchema)]
#[schema(value_type = f64, example = 0.5)]
pub struct Millicores(pub u32);

/// A number of bytes. Users write an integer or a binary size such as `256M` (1K = 1024).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, utoipa::ToSchema)]
#[schema(value_type = u64, example = 268435456)]
pub struct Bytes(pub u64);

/// An error from parsing a quantity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    #[error("`{0}` is not a size; write a number with K, M, G or T, such as `256M`")]
    Size(String),
    #[error("`{0}` exceeds the maximum size")]
    SizeTooLarge(String),
    #[error("`{0}` is not a number of cores; write for example `0.5` or `2`")]
    Cores(String),
    #[error("`{0}` cores are out of range; at least 0.001 and at most 4096")]
    CoresRange(String),
    #[error("`{0}` is not a range of cores; write request..limit, such as `0.1..2`")]
    CpuRange(String),
    #[error("the request of {0} exceeds the limit of {1}; write the range as request..limit")]
    CpuRangeOrder(Millicores, Millicores),
}

impl Millicores {
    /// The limit of `cpu = "0.1..max"`: whatever the node has, within the environment's maximum.
    pub const MAX: Millicores = Millicores(4_096_000);

    /// Converts from cores, rounding to a thousandth. The value must be from 0.001 to 4096.
    pub fn from_cores(cores: f64) -> Result<Self, UnitError> {
        if !cores.is_finite() {
            return Err(UnitError::Cores(cores.to_string()));
        }
        let millicores = (cores * 1000.0).round();
        if !(1.0..=4_096_000.0).contains(&millicores) {
            return Err(UnitError::CoresRange(cores.to_string()));
        }
        Ok(Millicores(millicores as u32))
    }

    /// Formats the amount with its unit: `1 core`, `0.5 cores`.
    pub fn human(self) -> String {
        crate::text::counted(self, "core")
    }

    pub fn cores(self) -> f64 {
        f64::from(self.0) / 1000.0
    }
}

impl fmt::Display for Millicores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cores())
    }
}
impl FromStr for Millicores {
    type Err = UnitError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        let cores: f64 = s
            .trim()
            .parse()
            .map_err(|_| UnitError::Cores(s.to_owned()))?;
        Millicores::from_cores(cores)
    }
}

/// The CPU of a replica as users write it: `0.1..2` for a request and a limit, or `0.5` for both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuRange {
    /// The request, unless it equals the limit.
    pub request: Option<Millicores>,
    pub limit: Millicores,
}

impl CpuRange {
    /// The range of detected and imported workloads. Twenty fit on one core, and each can use two while it starts.
    pub const AUTO: CpuRange = CpuRange {
        request: Some(Millicores(50)),
        limit: Millicores(2000),
    };

    /// Drops a request that equals the limit, so that `1..1` and `1` give the same spec.
    pub fn new(request: Option<Millicores>, limit: Millicores) -> Self {
        CpuRange {
            request: request.filter(|request| *request != limit),
            limit,
        }
    }
}

impl fmt::Display for CpuRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.request {
            Some(request) if self.limit == Millicores::MAX => write!(f, "{request}..max"),
            Some(request) => write!(f, "{request}..{}", self.limit),
            None => write!(f, "{}", self.limit),
        }
    }
}
impl FromStr for CpuRange {
    type Err = UnitError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        let Some((request, limit)) = s.split_once("..") else {
            return Ok(CpuRange::new(None, s.parse()?));
        };
        // `0.1...2` would otherwise have a limit of 0.2.
        if request.trim().is_empty() || limit.trim().is_empty() || limit.starts_with('.') {
            return Err(UnitError::CpuRange(s.to_owned()));
        }
        let request: Millicores = request.parse()?;
        let limit = match limit.trim() {
            "max" => Millicores::MAX,
            _ => limit.parse()?,
        };
        if request > limit {
            return Err(UnitError::CpuRangeOrder(request, limit));
        }
        Ok(CpuRange::new(Some(request), limit))
    }
}

const SIZE_UNITS: [(&str, u64); 5] = [
    ("T", 1 << 40),
    ("G", 1 << 30),
    ("M", 1 << 20),
    ("K", 1 << 10),
    ("", 1),
];

impl fmt::Display for Bytes {
    /// Uses the largest unit that divides the number exactly: `64M`, `1536M` or `1000` (bytes).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (suffix, factor) in SIZE_UNITS {
            if self.0 >= factor && self.0.is_multiple_of(factor) {
                return write!(f, "{}{suffix}", self.0 / factor);
            }
        }
        write!(f, "{}", self.0)
    }
}
impl FromStr for Bytes {
    type Err = UnitError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        let bad = || UnitError::Size(s.to_owned());
        let text = s.trim();
        let digits = text
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(text.len());
        let (number, unit) = text.split_at(digits);
        let factor: u64 = match unit.trim().to_ascii_uppercase().as_str() {
            "" | "B" => 1,
            "K" | "KB" | "KIB" => 1 << 10,
            "M" | "MB" | "MIB" => 1 << 20,
            "G" | "GB" | "GIB" => 1 << 30,
            "T" | "TB" | "TIB" => 1 << 40,
            _ => return Err(bad()),
        };
        if let Ok(whole) = number.parse::<u64>() {
            return whole
                .checked_mul(factor)
                .map(Bytes)
                .ok_or_else(|| UnitError::SizeTooLarge(s.to_owned()));
        }
        let number: f64 = number.parse().map_err(|_| bad())?;
        let bytes = number * factor as f64;
        if factor == 1 {
            return Err(bad()); // a fractional number of bytes
        }
        if bytes >= 9.0e18 {
            return Err(UnitError::SizeTooLarge(s.to_owned()));
        }
        Ok(Bytes(bytes.round() as u64))
    }
}

impl Bytes {
    /// The limit of `memory = "64M..max"`: whatever the node has, within the environment's maximum.
    pub const MEMORY_MAX: Bytes = Bytes(1 << 40);

    pub const fn mib(n: u64) -> Self {
        Bytes(n << 20)
    }

    /// Formats a rounded size for display, such as `63.9 MiB`.
    pub fn human(self) -> String {
        for (suffix, factor) in [("GiB", 1u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)] {
            if self.0 >= factor {
                let value = self.0 as f64 / factor as f64;
                let text = format!("{value:.1}");
                return format!("{} {suffix}", text.strip_suffix(".0").unwrap_or(&text));
            }
        }
        format!("{} B", self.0)
    }
}

impl Serialize for Millicores {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        if s.is_human_readable() {
            s.serialize_f64(self.cores())
        } else {
            s.serialize_u32(self.0)
        }
    }
}
impl<'de> Deserialize<'de> for Millicores {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        if d.is_human_readable() {
            // Spec validation enforces the range for requests. Totals and remainders can be any value from zero.
            let millicores = (f64::deserialize(d)? * 1000.0).round();
            let in_range = (0.0..=f64::from(u32::MAX)).contains(&millicores);
            if in_range {
                Ok(Millicores(millicores as u32))
            } else {
                Err(de::Error::custom("not a number of cores"))
            }
        } else {
            u32::deserialize(d).map(Millicores)
        }
    }
}
impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_u64(self.0)
    }
}
impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        u64::deserialize(d).map(Bytes)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_and_formatted() {
        for (text, bytes) in [
            ("0", 0),
            ("64M", 64 << 20),
            ("1.5G", 3 << 29),
            ("2 KiB", 2048),
            ("7b", 7),
            ("1t", 1 << 40),
        ] {
            assert_eq!(text.parse::<Bytes>().unwrap(), Bytes(bytes), "{text}");
        }
        for bad in [
            "",
            "M",
            "-1M",
            "1.5",
            "1X",
            "1..2M",
            "64 M M",
            "99999999999T",
            "1e3M",
        ] {
            assert!(bad.parse::<Bytes>().is_err(), "{bad}");
        }
        assert_eq!(Bytes(64 << 20).to_string(), "64M");
        assert_eq!(Bytes(1000).to_string(), "1000");
        assert_eq!(Bytes(67_000_000).human(), "63.9 MiB");
    }

    #[test]
    fn zero_cores_are_valid_in_json() {
        assert_eq!(
            serde_json::from_str::<Millicores>("0.0").unwrap(),
            Millicores(0)
        );
        for bad in ["-1", "1e300", "\"1\""] {
            assert!(serde_json::from_str::<Millicores>(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn cores_have_a_range() {
        assert_eq!(
            ["0.5", "0.001"].map(|text| text.parse::<Millicores>().unwrap()),
            [Millicores(500), Millicores(1)]
        );
        for bad in ["0", "-1", "nan", "inf", "0.0001", "5000", "half"] {
            assert!(bad.parse::<Millicores>().is_err(), "{bad}");
        }
    }

    #[test]
    fn cpu_ranges_are_parsed_and_formatted() {
        for (text, shown) in [
            ("0.1..2", "0.1..2"),
            (" 1 .. 2.50", "1..2.5"),
            ("1..1", "1"),
            ("0.5", "0.5"),
        ] {
            assert_eq!(text.parse::<CpuRange>().unwrap().to_string(), shown);
        }
        for bad in [
            "..", "1..", "..2", "0..2", "2..1", "0.1...2", "1..2..3", "1-2", "1..inf", "100m..2",
        ] {
            assert!(bad.parse::<CpuRange>().is_err(), "{bad}");
        }
    }
}
