//! The databases, keys and variables that an application needs, according to its code and its deployment files.

use std::collections::BTreeMap;

use optimus_common::spec::database::Engine;

/// The length of a secret key, unless its framework requires another.
pub(crate) const KEY_LENGTH: u16 = 64;

/// The databases and variables that an application reads. The first evidence for each one is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Needs {
    pub databases: Vec<DatabaseNeed>,
    /// The secrets to generate, by variable.
    pub keys: BTreeMap<String, KeyNeed>,
    /// The variables whose values only the user knows, each with its evidence.
    pub required: BTreeMap<String, String>,
}

/// A database that the application connects to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DatabaseNeed {
    pub engine: Engine,
    /// The version that the repository asks for.
    pub version: Option<String>,
    /// The variables and their values, in which `<url>`, `<host>`, `<port>`, `<name>`, `<user>` and `<password>` stand
    /// for the database's.
    pub env: Vec<(String, String)>,
    /// The evidence, such as `prisma/schema.prisma reads DATABASE_URL`.
    pub because: String,
}

/// A random secret that signs the application's sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyNeed {
    /// The number of letters and digits.
    pub length: u16,
    pub because: String,
}

impl DatabaseNeed {
    /// Returns the need for a database whose URL the application reads from `variable`.
    pub fn url(engine: Engine, variable: &str, because: impl Into<String>) -> Self {
        Self::new(engine, &[(variable, "<url>")], because)
    }

    pub fn new(engine: Engine, env: &[(&str, &str)], because: impl Into<String>) -> Self {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        DatabaseNeed {
            engine,
            version: None,
            env: env.iter().map(owned).collect(),
            because: because.into(),
        }
    }

    pub fn is_cache(&self) -> bool {
        matches!(self.engine, Engine::Valkey | Engine::Redis)
    }
}

impl Needs {
    /// Records a database. An application gets one SQL database and one cache, so a later need for the same engine only
    /// adds its variables, and one for another SQL engine is ignored.
    pub fn database(&mut self, need: DatabaseNeed) {
        let mut databases = self.databases.iter_mut();
        let Some(known) = databases.find(|known| known.is_cache() == need.is_cache()) else {
            return self.databases.push(need);
        };
        if !need.is_cache() && known.engine != need.engine {
            return;
        }
        for (variable, value) in need.env {
            if known.env.iter().all(|(name, _)| *name != variable) {
                known.env.push((variable, value));
            }
        }
    }

    /// Records that `variable` is a secret key of `length` characters.
    pub fn secret_key(&mut self, variable: &str, length: u16, because: impl Into<String>) {
        let because = because.into();
        let key = KeyNeed { length, because };
        self.keys.entry(variable.to_owned()).or_insert(key);
    }

    /// Records that the application does not work without a value for `variable`.
    pub fn require(&mut self, variable: &str, because: impl Into<String>) {
        let entry = self.required.entry(variable.to_owned());
        entry.or_insert_with(|| because.into());
    }
}
