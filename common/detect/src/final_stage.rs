//! Reads the settings of the image that a Dockerfile builds: those of its last stage, and of the stages that it extends.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::{Captures, Regex};

/// Maximum length of a value, which could otherwise double with each instruction.
const VALUE_MAX: usize = 4096;

/// Matches `$NAME`, `${NAME}` and `${NAME:-default}`.
static REFERENCE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\$(?:(\w+)|\{(\w+)(?::?-([^}$]*))?\})").expect("a constant pattern")
});

#[derive(Debug, Clone, Default)]
pub(super) struct FinalStage {
    /// The working directory, if it is a known absolute path.
    pub dir: Option<String>,
    pub env: BTreeMap<String, String>,
    /// The exposed TCP ports, in order.
    pub ports: Vec<u16>,
    pub volumes: Vec<String>,
    /// The words of `ENTRYPOINT` and `CMD`.
    pub command: Vec<String>,
    arguments: BTreeMap<String, String>,
}

impl FinalStage {
    pub fn parse(text: &str) -> Self {
        let lines = (text.lines().map(str::trim)).filter(|line| !line.starts_with('#'));
        let text = Vec::from_iter(lines).join("\n").replace("\\\n", " ");
        let mut named: BTreeMap<String, FinalStage> = BTreeMap::new();
        let mut global = None;
        let mut name = None;
        let mut stage = FinalStage::default();
        for line in text.lines() {
            let Some((instruction, rest)) = line.split_once(char::is_whitespace) else {
                continue;
            };
            let words: Vec<String> = (serde_json::from_str(rest).ok())
                .or_else(|| shell_words::split(rest).ok())
                .unwrap_or_default();
            if !instruction.eq_ignore_ascii_case("FROM") {
                stage.apply(&instruction.to_ascii_uppercase(), &words);
                continue;
            }
            let arguments = global.get_or_insert_with(|| stage.arguments.clone());
            named.extend(name.take().map(|name| (name, stage.clone())));
            let words = words.iter().filter(|word| !word.starts_with("--"));
            // Only the arguments before the first stage apply to `FROM`.
            let scope = FinalStage {
                arguments: arguments.clone(),
                ..FinalStage::default()
            };
            let mut words = words.map(|word| scope.expand(word).to_lowercase());
            let base = words.next().and_then(|base| named.get(&base));
            stage = base.cloned().unwrap_or_default();
            stage.arguments.extend(arguments.clone());
            name = words.nth(1);
        }
        stage
    }

    fn apply(&mut self, instruction: &str, words: &[String]) {
        let words: Vec<String> = words.iter().map(|word| self.expand(word)).collect();
        let pairs = (words.iter().filter_map(|word| word.split_once('=')))
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        match (instruction, words.as_slice()) {
            ("ARG", _) => self.arguments.extend(pairs),
            ("ENV", [name, value @ ..]) if !name.contains('=') => {
                self.env.insert(name.clone(), value.join(" "));
            }
            ("ENV", _) => self.env.extend(pairs),
            ("WORKDIR", [dir]) => self.dir = self.absolute(dir),
            ("EXPOSE", _) => {
                let ports = words.iter().map(|word| word.trim_end_matches("/tcp"));
                let ports = ports.filter_map(|port| port.parse::<u16>().ok());
                self.ports.extend(ports.filter(|port| *port > 0));
            }
            ("VOLUME", _) => {
                let paths = Vec::from_iter(words.iter().filter_map(|path| self.absolute(path)));
                self.volumes.extend(paths);
            }
            ("ENTRYPOINT" | "CMD", _) => self.command.extend_from_slice(&words),
            _ => {}
        }
    }

    /// Replaces the references to variables whose values are known.
    pub fn expand(&self, word: &str) -> String {
        let expanded = REFERENCE.replace_all(word, |found: &Captures<'_>| {
            let name = found
                .get(1)
                .or(found.get(2))
                .map_or("", |name| name.as_str());
            let value = self.env.get(name).or(self.arguments.get(name));
            let default = found.get(3).map_or(&found[0], |default| default.as_str());
            value.map_or(default, String::as_str).to_owned()
        });
        expanded.chars().take(VALUE_MAX).collect()
    }

    /// Resolves a path against the working directory. Returns `None` if the result depends on an unknown value.
    pub fn absolute(&self, path: &str) -> Option<String> {
        let base = match path.starts_with('/') {
            true => "",
            false => self.dir.as_deref()?,
        };
        let inside = super::paths::normalize(&format!("{base}/{path}"));
        (inside.map(|inside| format!("/{inside}"))).or_else(|| (path == "/").then(|| "/".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_stage_and_its_bases_count() {
        let stage = FinalStage::parse(
            "ARG HOME=/srv\nFROM node AS base\nARG HOME\nWORKDIR $HOME\nENV PORT 3000\n\
             FROM --platform=$P alpine AS tools\nWORKDIR /\nEXPOSE 9000\nVOLUME /cache\n\
             from base\nWORKDIR ./app/\nENV A=1 \\\n# a comment\n  DATA=\"${HOME}/data\"\n\
             VOLUME [\"$DATA\", \"$UNKNOWN\"]\nEXPOSE 53/udp ${PORT} ${TLS:-3443}/tcp\n",
        );
        assert_eq!(stage.dir.as_deref(), Some("/srv/app"));
        assert_eq!(stage.volumes, ["/srv/data"]);
        assert_eq!(stage.ports, [3000, 3443]);
    }
}
