//! The test application: its workloads, its flaws and its project file.

use std::fmt;

/// A workload of the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum App {
    /// A service without ingress traffic.
    Api,
    /// The public service. Each of its requests calls `api` by name, and a system outside the cluster.
    Web,
    /// A job that runs on deploy.
    Import,
    /// A scheduled job.
    Billing,
}

impl App {
    pub const ALL: [App; 4] = [App::Api, App::Web, App::Import, App::Billing];
    pub const SERVICES: [App; 2] = [App::Api, App::Web];

    pub fn name(self) -> &'static str {
        ["api", "web", "import", "billing"][self as usize]
    }

    pub fn is_job(self) -> bool {
        !Self::SERVICES.contains(&self)
    }

    pub fn reads_secret(self) -> bool {
        matches!(self, App::Web | App::Import)
    }
}

impl fmt::Display for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The defect of a version of the code. A job with any flaw fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Flaw {
    #[default]
    None,
    /// Passes its health check, and answers every request with 500.
    Errors,
    CrashesAtOnce,
    /// Serves well, but crashes [`CRASH_AFTER`] seconds after each start.
    CrashesLater,
}

/// This is longer than the startup check, so only the watch period can catch the crash.
pub const CRASH_AFTER: u64 = 20;

impl Flaw {
    pub const ALL: [Flaw; 4] = [
        Flaw::None,
        Flaw::Errors,
        Flaw::CrashesAtOnce,
        Flaw::CrashesLater,
    ];

    pub fn label(self) -> &'static str {
        ["", "(500)", "(crashes at once)", "(crashes later)"][self as usize]
    }
}

/// The report of a replica about itself. An upload or a value is identified by the serial number of its action.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Program {
    pub upload: u32,
    pub flaw: Flaw,
    pub variable: Option<u32>,
    pub secret: Option<u32>,
    /// The program exits at once, because it rejects the secret's value.
    pub rejects_secret: bool,
}

impl Program {
    pub fn is_sound(&self) -> bool {
        self.flaw == Flaw::None && !self.rejects_secret
    }
}

/// Returns the project file. The code's version and flaws are in the upload, not in this file.
pub fn project_file(login: bool, canary: bool) -> String {
    let auth = if login { "login" } else { "none" };
    let update = if canary {
        r#"update = { strategy = "canary", canary = 1, steps = [{ weight = 50, bake = "10s" }], auto_promote = false }"#
    } else {
        ""
    };
    format!(
        r#"project = "shop"

[service.api]
run = "./app api"
port = "auto"
health = "/health"

[service.web]
run = "./app web"
port = "auto"
health = "/health"
domain = "shop.example.com"
secrets = ["TOKEN"]
env.UPSTREAM = "{{{{ services.api }}}}"
ingress.auth = "{auth}"
{update}

[job.import]
run = "./app import"
secrets = ["TOKEN"]

[job.billing]
run = "./app billing"
schedule = "*/10 * * * *"
"#
    )
}
