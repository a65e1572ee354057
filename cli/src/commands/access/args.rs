//! The subcommands and flags of `optimus access`.

use optimus_common::{Cidr, Name, Span, UserName};

use crate::client::short_id::IdArg;
use crate::commands::providers;

pub const EXAMPLES: &str = "Examples:
  optimus access                                # List role bindings
  optimus access invite developer --in shop     # Create an invitation link
  optimus access users add ana                  # Add a user
  optimus access grant ana developer --in shop  # Grant a role in a project
  optimus access can ana deploy shop/prod       # Check a permission
  optimus access sessions                       # List active sessions
  optimus access 2fa require                    # Require two-factor login
  optimus access keys add ci --only deploy,view --in shop/prod --ttl 90d";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    pub(super) what: Option<AccessCommand>,
}

/// `--in shop/prod`
#[derive(Debug, Clone, clap::Args)]
pub(super) struct BindingScopeArgs {
    /// Scope, as `project` or `project/env` [default: the whole cluster]
    #[arg(long = "in", value_name = "SCOPE")]
    pub(super) place: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum AccessCommand {
    /// List role bindings
    #[command(after_help = "Examples:\n  optimus access ls")]
    Ls,
    /// List, add and remove users
    #[command(
        after_help = "Examples:\n  optimus access users\n  optimus access users add ana\n  optimus access users disable ana"
    )]
    Users {
        #[command(subcommand)]
        what: Option<UsersCommand>,
    },
    /// Create an invitation link that grants a role; it works once and expires
    #[command(
        after_help = "Examples:\n  optimus access invite developer --in shop --note ana\n  optimus access invite admin --ttl 1h"
    )]
    Invite(InviteArgs),
    /// List, revoke and accept invitations
    #[command(
        after_help = "Examples:\n  optimus access invitations\n  optimus access invitations rm 9c41d07e"
    )]
    Invitations {
        #[command(subcommand)]
        what: Option<InvitationsCommand>,
    },
    /// List, create and remove roles
    #[command(
        after_help = "Examples:\n  optimus access roles\n  optimus access roles set releaser view deploy logs"
    )]
    Roles {
        #[command(subcommand)]
        what: Option<RolesCommand>,
    },
    /// Grant a role to a user or group
    #[command(
        after_help = "Examples:\n  optimus access grant ana developer --in shop/prod\n  optimus access grant --group platform operator"
    )]
    Grant(BindingArgs),
    /// Revoke a role from a user or group
    #[command(after_help = "Examples:\n  optimus access revoke ana developer --in shop/prod")]
    Revoke(BindingArgs),
    /// List, create and revoke API keys
    #[command(
        after_help = "Examples:\n  optimus access keys\n  optimus access keys add ci --only deploy --in shop --ttl 90d\n  optimus access keys add office --from 10.0.0.0/8\n  optimus access keys rm 9c41d07e"
    )]
    Keys {
        #[command(subcommand)]
        what: Option<KeysCommand>,
    },
    /// Manage identity providers for single sign-on (SSO)
    #[command(after_help = providers::EXAMPLES)]
    Providers {
        #[command(subcommand)]
        what: Option<providers::ProvidersCommand>,
    },
    /// Show or set the issuer URL of workload identity tokens
    #[command(
        after_help = "Examples:\n  optimus access issuer\n  optimus access issuer https://optimus.example.com"
    )]
    Issuer {
        /// An `https://` URL, or `none` to use only the cluster ID
        url: Option<String>,
    },
    /// Invalidate all access tokens after a signing key may have leaked; sessions stay valid
    #[command(after_help = "Examples:\n  optimus access rotate-signing-key")]
    RotateSigningKey {
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// List or revoke sessions
    #[command(
        after_help = "Examples:\n  optimus access sessions\n  optimus access sessions rm 9c41d07e"
    )]
    Sessions {
        #[command(subcommand)]
        what: Option<SessionsCommand>,
    },
    /// Check whether a user has a permission, and why (exit code 4 if denied)
    #[command(
        after_help = "Examples:\n  optimus access can ana deploy shop/prod\n  optimus access can ana nodes:admin"
    )]
    Can {
        user: UserName,
        /// Permission to check; `optimus access roles` lists them
        #[arg(value_name = "PERMISSION")]
        permission: String,
        /// `project`, `project/env` or `project/env/workload` [default: the cluster]
        object: Option<String>,
    },
    /// Change your own password
    #[command(after_help = "Examples:\n  optimus access passwd")]
    Passwd(OtpArgs),
    /// Show and manage two-factor login; `optimus login --enable-2fa` sets it up
    #[command(
        name = "2fa",
        after_help = "Examples:\n  optimus access 2fa\n  optimus access 2fa require\n  optimus access 2fa reset ana"
    )]
    TwoFactor {
        #[command(subcommand)]
        what: Option<TwoFactorCommand>,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct OtpArgs {
    /// Two-factor code from your authenticator app, or a recovery code [default: prompted for]
    #[arg(long, value_name = "CODE")]
    pub(super) otp: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum TwoFactorCommand {
    /// Disable your own two-factor login
    Disable(OtpArgs),
    /// Replace your recovery codes
    RecoveryCodes(OtpArgs),
    /// Require two-factor login for every password login
    Require {
        /// Make it optional again
        #[arg(long)]
        off: bool,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Remove the second factor of a user who has lost it, and end their sessions
    Reset {
        name: UserName,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum UsersCommand {
    /// List users and their roles
    Ls,
    /// Show one user
    Show { name: UserName },
    /// Add a user; the password is prompted for, or read from the first line of standard input
    #[command(
        after_help = "Examples:\n  optimus access users add ana --role developer --in shop\n  optimus access users add ci --no-password"
    )]
    Add {
        name: UserName,
        /// Create a user who cannot log in and uses only API keys
        #[arg(long)]
        no_password: bool,
        /// Also grant this role
        #[arg(long)]
        role: Option<Name>,
        #[command(flatten)]
        place: BindingScopeArgs,
    },
    /// Reset a user's password and end their sessions
    Passwd { name: UserName },
    /// Disable a user: reject all their credentials and end their sessions
    Disable { name: UserName },
    /// Enable a disabled user
    Enable { name: UserName },
    /// Remove a user with their roles, keys and sessions
    Rm {
        name: UserName,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum RolesCommand {
    /// List roles and their permissions
    Ls,
    /// Show one role
    Show { name: Name },
    /// Create a role or replace its permissions
    Set {
        name: Name,
        #[arg(required = true, value_name = "PERMISSION")]
        permissions: Vec<String>,
    },
    /// Remove a role that is not granted to anyone
    Rm {
        name: Name,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct BindingArgs {
    /// User name, or with --group a group of the identity provider
    #[arg(value_name = "USER|GROUP")]
    pub(super) who: String,
    pub(super) role: Name,
    /// Treat the name as a group of the identity provider
    #[arg(long)]
    pub(super) group: bool,
    #[command(flatten)]
    pub(super) place: BindingScopeArgs,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum KeysCommand {
    /// List API keys
    Ls,
    /// Create an API key; it is shown once, as the only text on standard output
    Add {
        /// Label for the key
        label: String,
        /// User the key acts as [default: you]
        #[arg(long)]
        user: Option<UserName>,
        /// Limit the key to these comma-separated permissions
        #[arg(long, value_name = "PERMISSIONS", value_delimiter = ',')]
        only: Vec<String>,
        /// Limit the key to these scopes: `project` or `project/env`
        #[arg(long = "in", value_name = "SCOPE")]
        places: Vec<String>,
        /// Accept the key only from these addresses or networks, such as 10.0.0.0/8
        #[arg(long = "from", value_name = "NETWORK")]
        networks: Vec<Cidr>,
        /// Lifetime of the key, such as 90d [default: until revoked]
        #[arg(long, value_name = "TIME")]
        ttl: Option<Span>,
    },
    /// Revoke an API key
    Rm {
        /// ID of the key, as `optimus access keys` shows it
        id: IdArg,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum SessionsCommand {
    /// List sessions
    Ls,
    /// Revoke a session
    Rm {
        /// ID of the session, as `optimus access sessions` shows it
        id: IdArg,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct InviteArgs {
    /// Role to grant; `optimus access roles` lists them
    pub(super) role: Name,
    #[command(flatten)]
    pub(super) place: BindingScopeArgs,
    /// Lifetime of the link, at most 30d [default: 7d]
    #[arg(long, value_name = "TIME")]
    pub(super) ttl: Option<Span>,
    /// Reminder of who the link is for, shown in the list of invitations
    #[arg(long, value_name = "TEXT")]
    pub(super) note: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum InvitationsCommand {
    /// List pending invitations
    Ls,
    /// Revoke an invitation
    #[command(alias = "revoke")]
    Rm {
        /// ID of the invitation, as `optimus access invitations` shows it
        id: IdArg,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Accept an invitation as the logged-in user; `optimus login --invitation` creates an account instead
    Accept {
        /// The invitation link [default: prompted for, or read from standard input]
        link: Option<String>,
    },
}
