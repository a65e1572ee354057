//! The test application: its workloads, its flaws and its project file.

use std::fmt;

pub const DOMAIN: &str = "shop.example.test";
pub const SECRET: &str = "TOKEN";
pub const VARIABLE: &str = "SETTING";
/// Every value of the secret, and every log line, contains its mark.
pub const SECRET_MARK: &str = "s3cr3t";
pub const LOG_MARK: &str = "l0g-text";

/// A workload of the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum App {
    /// A service without ingress traffic.
    Api,
    /// The public service. Each of its requests calls `api` by name, and a system outside the cluster.
    Web,
    /// A service that keeps rows in a volume.
    Store,
    /// A job that runs on deploy.
    Import,
    /// A scheduled job.
    Billing,
}

impl App {
    pub const ALL: [App; 5] = [App::Api, App::Web, App::Store, App::Import, App::Billing];
    /// The services that answer the site's requests.
    pub const SERVICES: [App; 2] = [App::Api, App::Web];

    pub fn name(self) -> &'static str {
        ["api", "web", "store", "import", "billing"][self as usize]
    }

    pub fn is_job(self) -> bool {
        matches!(self, App::Import | App::Billing)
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
    /// Passes its health check, and closes the connection in the middle of every response.
    BreaksOff,
    /// Passes its health check, and answers no request.
    Hangs,
    CrashesAtOnce,
    /// Serves well, but crashes after each start. It outlasts the startup check, so only the watch period catches it.
    CrashesLater,
}

impl Flaw {
    pub const ALL: [Flaw; 6] = [
        Flaw::None,
        Flaw::Errors,
        Flaw::BreaksOff,
        Flaw::Hangs,
        Flaw::CrashesAtOnce,
        Flaw::CrashesLater,
    ];

    pub fn label(self) -> &'static str {
        [
            "",
            "(500)",
            "(breaks off)",
            "(hangs)",
            "(crashes at once)",
            "(crashes later)",
        ][self as usize]
    }

    /// Returns whether a replica is ready, and yet fails every request.
    pub fn fails_requests(self) -> bool {
        matches!(self, Flaw::Errors | Flaw::BreaksOff | Flaw::Hangs)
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

    pub fn exits_at_once(&self) -> bool {
        self.flaw == Flaw::CrashesAtOnce || self.rejects_secret
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}{}", self.upload, self.flaw.label())?;
        if let Some(variable) = self.variable {
            write!(f, " variable #{variable}")?;
        }
        match self.secret {
            Some(secret) if self.rejects_secret => write!(f, " secret #{secret}(rejected)"),
            Some(secret) => write!(f, " secret #{secret}"),
            None => Ok(()),
        }
    }
}

/// Returns a project file with the given workloads. The code's version and flaws are in the upload, not in this file.
pub fn project_file(apps: impl Iterator<Item = App>, login: bool, canary: bool) -> String {
    let auth = if login { "login" } else { "none" };
    let update = if canary {
        r#"update = { strategy = "canary", canary = 1, steps = [{ weight = 50, bake = "10s" }], auto_promote = false }"#
    } else {
        ""
    };
    let mut text = "project = \"shop\"\n".to_owned();
    for app in apps {
        let settings = match app {
            App::Api => String::new(),
            App::Web => format!(
                r#"domain = "{DOMAIN}"
secrets = ["{SECRET}"]
# The secret must reach the log, or masking would hide a missing permission check from J5.
logs.mask = false
env.UPSTREAM = "http://api"
ingress = {{ auth = "{auth}", timeout = "5s" }}
{update}"#
            ),
            App::Store => r#"volumes = ["data"]"#.to_owned(),
            App::Import => format!(r#"secrets = ["{SECRET}"]"#),
            App::Billing => r#"schedule = "*/10 * * * *""#.to_owned(),
        };
        let (kind, port) = if app.is_job() {
            ("job", "")
        } else {
            (
                "service",
                "port = \"auto\"\nhealth = { http = \"/health\", timeout = \"10s\" }\n",
            )
        };
        text += &format!("\n[{kind}.{app}]\nrun = \"python3 app.py {app}\"\n{port}{settings}\n");
    }
    text
}
