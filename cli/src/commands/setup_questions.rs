//! The questions that `optimus setup` asks before it changes a host. Each answer becomes a flag, so they work the same
//! way for the local host and over SSH.

use std::io::{self, BufRead, IsTerminal};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::setup_args::Args;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

/// Number of invalid answers to one question after which setup gives up.
const ATTEMPTS_MAX: usize = 5;
/// The answer that skips a question.
pub const SKIP: &str = "none";

/// Software from the host's distribution that setup installs on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Extra {
    Docker,
    Compiler,
    Updates,
}

impl Extra {
    pub const ALL: [Extra; 3] = [Extra::Docker, Extra::Compiler, Extra::Updates];

    /// Returns whether this is only for builds and workloads, and so is of no use on a host that runs only a server.
    pub fn needs_node(self) -> bool {
        self != Extra::Updates
    }

    pub fn name(self) -> &'static str {
        match self {
            Extra::Docker => "Docker",
            Extra::Compiler => "a C compiler",
            Extra::Updates => "automatic security updates",
        }
    }

    /// Returns the flag that installs this, without its dashes.
    pub fn flag(self) -> &'static str {
        match self {
            Extra::Docker => "install-docker",
            Extra::Compiler => "install-compiler",
            Extra::Updates => "auto-updates",
        }
    }

    /// Returns whether the flags ask for an installation, or `None` if they leave that open.
    pub fn choice(self, args: &Args) -> Option<bool> {
        let (yes, no) = match self {
            Extra::Docker => (args.install_docker, args.no_install_docker),
            Extra::Compiler => (args.install_compiler, args.no_install_compiler),
            Extra::Updates => (args.auto_updates, args.no_auto_updates),
        };
        (yes || no).then_some(yes)
    }

    fn purpose(self) -> &'static str {
        match self {
            Extra::Docker => "Images, Dockerfiles and Compose files need Docker.",
            Extra::Compiler => "Rails and other code with native extensions need a C compiler.",
            Extra::Updates => {
                "The distribution can install its security updates daily. It will not reboot, but an update of Docker restarts containers."
            }
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Offer {
    pub extra: Extra,
    /// The command line that setup would run.
    pub command: String,
}

/// The questions that a host and the flags leave open. Also the output of `--print-questions`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Questions {
    pub offers: Vec<Offer>,
    /// Whether the host is already a node. Its user may have declined before, so the offers then default to no.
    pub is_node: bool,
    /// The address of a new cluster's server, if the internet cannot reach it.
    pub private_address: Option<Ipv4Addr>,
}

impl Questions {
    /// Asks the questions, and adds the answers to `args`.
    pub fn ask(&self, args: &mut Args, terminal: &Terminal) -> Result<(), Failure> {
        if let Some(ip) = self.private_address {
            terminal.note(&format!(
                "\n{ip} is a private address, which the internet cannot reach. If NAT gives this host a public address, \
                 as on AWS, enter it; your provider's console shows it."
            ));
            let public = ask(terminal, "Public IPv4 address", SKIP, parse_public)?;
            args.allow_hosts.extend(public.map(|ip| ip.to_string()));
        }
        for Offer { extra, command } in &self.offers {
            let command = escape_control(command);
            terminal.note(&format!("\n{} Setup can run:", extra.purpose()));
            terminal.note_raw(&format!("  {command}\n"));
            let question = format!("Install {}? (yes/no)", extra.name());
            let default = if self.is_node { "no" } else { "yes" };
            let is_accepted = ask(terminal, &question, default, parse_yes)? == Some(true);
            match extra {
                Extra::Docker => args.install_docker = is_accepted,
                Extra::Compiler => args.install_compiler = is_accepted,
                Extra::Updates => args.auto_updates = is_accepted,
            }
        }
        Ok(())
    }
}

pub fn is_interactive(terminal: &Terminal) -> bool {
    // `stderr_tty` is false with TERM=dumb, where questions still work.
    terminal.stdin_tty && io::stderr().is_terminal() && !terminal.json
}

/// Returns whether the internet can route to an address.
pub fn is_public(ip: Ipv4Addr) -> bool {
    let is_carrier_nat = matches!(ip.octets(), [100, 64..=127, ..]);
    let is_reserved = matches!(ip.octets(), [0 | 224.., ..]);
    !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_carrier_nat || is_reserved)
}

fn parse_public(text: &str) -> Result<Ipv4Addr, String> {
    match text.parse() {
        Ok(ip) if is_public(ip) => Ok(ip),
        Ok(_) => Err(format!("{text} is not public; to skip, answer `{SKIP}`")),
        Err(_) => Err(format!("`{text}` is not an IPv4 address")),
    }
}

fn parse_yes(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(true),
        "n" | "no" => Ok(false),
        _ => Err("answer `yes` or `no`".to_owned()),
    }
}

/// Returns the answer to a question, or `None` if the user skips it.
pub fn ask<T>(
    terminal: &Terminal,
    question: &str,
    default: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, Failure> {
    until_valid(terminal, || {
        terminal.note_raw(&format!("{question} [{default}]: "));
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line)?;
        answer(&line, default)
            .map(parse)
            .transpose()
            .map_err(Failure::usage)
    })
}

/// Interprets a line of input. The end of the input skips the question instead of accepting the default.
fn answer<'a>(line: &'a str, default: &'a str) -> Option<&'a str> {
    let text = match line.trim() {
        "" => default,
        text => text,
    };
    (!line.is_empty() && !text.eq_ignore_ascii_case(SKIP)).then_some(text)
}

/// Repeats `read` while it fails with a usage error.
pub fn until_valid<T>(
    terminal: &Terminal,
    read: impl Fn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    for _ in 0..ATTEMPTS_MAX {
        match read() {
            Err(failure) if failure.exit == Exit::Usage => {
                terminal.note(&escape_control(&failure.summary))
            }
            result => return result,
        }
    }
    Err(Failure::usage("too many invalid answers").hint("run this command again to continue"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_line_accepts_the_default() {
        assert_eq!(
            ["\n", " a.test \r\n", "None\n", ""].map(|line| answer(line, "localhost")),
            [Some("localhost"), Some("a.test"), None, None]
        );
        assert_eq!(answer("\n", SKIP), None);
    }

    #[test]
    fn public_address_must_be_routable() {
        for text in ["203.0.113.7", "100.128.0.1"] {
            assert!(parse_public(text).is_ok(), "{text}");
        }
        for text in [
            "172.31.4.9",
            "100.64.0.1",
            "127.0.0.1",
            "0.0.0.0",
            "224.0.0.1",
            "example.com",
        ] {
            assert!(parse_public(text).is_err(), "{text}");
        }
    }
}
