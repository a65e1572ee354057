//! `optimus help`: prints help for a command or a general topic.

use super::parse;
use crate::ui::error::{Failure, closest_match};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus help deploy
  optimus help nodes join-token
  optimus help exit-codes          topics: exit-codes, environment, credentials";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Command, or one of the topics exit-codes, environment, credentials
    #[arg(value_name = "COMMAND|TOPIC")]
    path: Vec<String>,
}

/// Help topics that belong to no command.
const TOPICS: [(&str, &str); 3] = [
    ("exit-codes", EXIT_CODES),
    ("environment", ENVIRONMENT),
    ("credentials", CREDENTIALS),
];

pub const EXIT_CODES: &str = "\
Exit codes

  0    Success
  1    General failure
  2    Invalid command line or project file
  3    Not found
  4    Missing or invalid credentials, or permission denied
  5    Conflict: the current state does not allow the operation, the change
       is held for a hazard, a newer deployment superseded this one, or a file
       already exists
  6    The deployment failed or was rolled back
  7    --timeout expired; the operation continues
  8    The server is unreachable, or the cluster has no leader
  130  Interrupted by Ctrl-C; a deployment in progress continues";

const ENVIRONMENT: &str = "\
Environment variables

  OPTIMUS_CONTEXT      Name of the context to use
  OPTIMUS_URL          API address, as https://host:port
  OPTIMUS_TOKEN        Token or API key
  OPTIMUS_USER         User name for `optimus login`
  OPTIMUS_CA_FILE      Path to the cluster's CA certificate
  OPTIMUS_JOIN_TOKEN   Join token for `optimus agent`
  XDG_CONFIG_HOME      Base directory for contexts [default: ~/.config]
  XDG_DATA_HOME        Base directory for the state of `optimus dev`
                       [default: ~/.local/share]
  NO_COLOR             Disables colour, if set and not empty
  CLICOLOR_FORCE       Enables colour in a pipe, if set and not 0

Flags override environment variables, which override files. With --context,
OPTIMUS_CONTEXT, OPTIMUS_URL, OPTIMUS_TOKEN and OPTIMUS_CA_FILE are ignored.
--color overrides NO_COLOR, which overrides CLICOLOR_FORCE. Proxy settings
such as HTTPS_PROXY are ignored.";

const CREDENTIALS: &str = "\
Credentials

`optimus server` and `optimus dev` create a context when they start. A context
is a file, readable only by you, with the API address, the cluster's CA
certificate and a token.

  $XDG_CONFIG_HOME/optimus/contexts/NAME.json
      {\"url\", \"ca_pem\", \"token\", \"project\"?, \"environment\"?}
  $XDG_CONFIG_HOME/optimus/current
      The name of the current context

Precedence, highest first:
  1. --context NAME
  2. OPTIMUS_URL, OPTIMUS_TOKEN and OPTIMUS_CA_FILE, each overriding one field
  3. The context named by OPTIMUS_CONTEXT, then the current context, then the
     only existing context
  4. For root without any context, the server on this host

Root on a server's host needs no token. Its context, `server`, uses a socket in
the server's data directory, which works even when the cluster has no leader.

On another machine, log in as a user with `optimus login URL --ca SHA256`. This
uses a browser, or a password with --user NAME, and creates a context whose
session is refreshed automatically. For scripts, create an API key with
`optimus access keys add` and pass it in OPTIMUS_TOKEN.

A context learns the cluster's other servers, and fails over to them. OPTIMUS_URL
and the context `server` use one server only.

The server's certificate must be signed by the context's CA. A stored token is
never sent to a server with a different CA.

A short workload name such as `web` is matched against --project and --env,
then the optimus.toml in this directory, then the context's default project and
environment, then the project that `optimus deploy` detects in this directory.
If it is still ambiguous, the command lists the matches and fails. Pass --project
or --env to delete data outside the defaults, or if the command asks for them.";

pub fn run(args: &Args, terminal: &Terminal) -> Result<(), Failure> {
    let mut command = parse::command();
    command.build();
    if let [topic] = args.path.as_slice()
        && let Some((_, text)) = TOPICS.iter().find(|(name, _)| name == topic)
    {
        return Ok(terminal.line(text)?);
    }
    let mut found = &mut command;
    for word in &args.path {
        let visible: Vec<String> = found
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(|command| command.get_name().to_owned())
            .collect();
        found = found.find_subcommand_mut(word).ok_or_else(|| {
            let failure = Failure::usage(format!("unknown command or help topic `{word}`"));
            match closest_match(
                word,
                visible
                    .iter()
                    .map(String::as_str)
                    .chain(TOPICS.map(|(name, _)| name)),
            ) {
                Some(suggestion) => {
                    failure.hint(format!("did you mean `optimus help {suggestion}`?"))
                }
                None => failure.hint("run `optimus --help-all` to list the commands"),
            }
        })?;
    }
    let help = found.render_help();
    let text = if terminal.stdout_paint().0 {
        help.ansi().to_string()
    } else {
        help.to_string()
    };
    Ok(terminal.line(text.trim_end())?)
}
