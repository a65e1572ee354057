//! Asks for the base domain, the first administrator and a bucket for backups, and prints how to log in.
//!
//! The questions depend on what the running cluster lacks, so a repeated setup asks only those that are still open.

use std::net::{IpAddr, Ipv4Addr};

use optimus_api::auth::password::{PASSWORD_MIN, validate_new_password};
use optimus_api_types::access::{Binding, NewUser, User};
use optimus_api_types::v1::IngressView;
use optimus_cli::client::Client;
use optimus_cli::client::public::PublicApi;
use optimus_cli::commands::access::read_new_password;
use optimus_cli::commands::backup::setup as backup_setup;
use optimus_cli::commands::console::create_link_at;
use optimus_cli::commands::setup_args::parse_domain;
use optimus_cli::commands::setup_questions::{SKIP, ask, is_public, until_valid};
use optimus_cli::flags::WaitArgs;
use optimus_cli::ui::change_report::warn;
use optimus_cli::ui::error::Failure;
use optimus_cli::ui::output::Terminal;
use optimus_common::UserName;
use optimus_common::secret::SecretValue;
use serde_json::json;

use super::summary::Summary;

/// The base domain that needs no DNS record.
const LOCAL_DOMAIN: &str = "localhost";

/// Asks the open questions, and prints the summary with the ways to log in.
pub async fn finish(
    client: &Client,
    mut summary: Summary,
    is_new_cluster: bool,
    terminal: &Terminal,
) -> Result<(), Failure> {
    let ip = summary.public_ip().or(match summary.ip() {
        Some(IpAddr::V4(ip)) => Some(ip),
        _ => None,
    });
    if summary.base_domain.is_none() {
        // Any base domain, even `localhost`, opens the ingress to the web services that already run.
        let default = if is_new_cluster { LOCAL_DOMAIN } else { SKIP };
        summary.base_domain = choose_base_domain(client, ip, default, terminal).await?;
    }
    let users = client
        .list::<User>("/v1/users", &[], "cannot list the users")
        .await?
        .items;
    let user = match users.as_slice() {
        [] => create_administrator(client, terminal).await?,
        [only] => Some(only.name.to_string()),
        _ => Some("NAME".to_owned()),
    };
    summary.has_users = user.is_some();
    if backup_setup::overview(client).await?.bucket.is_none() {
        offer_backups(client, terminal).await?;
    }
    summary.print(terminal)?;

    let mut api = PublicApi::of(client).await;
    if let Some(url) = summary.login_url() {
        api.url = url;
    }
    let (link, _) = create_link_at(client, &api.url, false).await?;
    terminal.line(&format!(
        "\nOpen the console, and accept the browser's warning about the cluster's own CA.\n\
         The link works once, for 5 minutes; `optimus console` prints another.\n  {link}"
    ))?;
    if let Some(user) = user {
        terminal.line(&format!(
            "\nLog in without root, here or on another machine:\n  {}",
            api.login_command(&user)
        ))?;
    }
    if let Some(ip) = ip.filter(|ip| !is_public(*ip)) {
        terminal.line(&format!(
            "\n{ip} is a private address. To use a public one in its place, first run\n`optimus setup --allow-host PUBLIC_ADDRESS`."
        ))?;
    }
    Ok(())
}

/// A bucket that fails is only reported, because the cluster works without one.
async fn offer_backups(client: &Client, terminal: &Terminal) -> Result<(), Failure> {
    terminal.note(&format!(
        "\nBack up everything to a bucket, so that the cluster survives the loss of this host, or answer `{SKIP}`."
    ));
    let Some(bucket) = backup_setup::ask_for_bucket(terminal, None)? else {
        return Ok(());
    };
    let args = backup_setup::SetupArgs {
        bucket: Some(bucket),
        yes: true,
        wait: WaitArgs {
            no_wait: false,
            timeout: None,
        },
    };
    if let Err(failure) = Box::pin(backup_setup::run(client, &args, terminal)).await {
        let causes = failure.causes.iter().map(|cause| format!(": {cause}"));
        let message = failure.summary.clone() + &causes.collect::<String>();
        warn(
            terminal,
            &format!("{message}; try again with `optimus backup setup`"),
        );
    }
    Ok(())
}

async fn choose_base_domain(
    client: &Client,
    ip: Option<Ipv4Addr>,
    default: &str,
    terminal: &Terminal,
) -> Result<Option<String>, Failure> {
    terminal
        .note("\nEach web service gets the public URL SERVICE.ENVIRONMENT.PROJECT.BASE_DOMAIN.");
    let option = |answer: &str, effect: &str| terminal.note(&format!("  {answer:<26}{effect}"));
    option(
        "apps.example.com",
        "your own domain, with a wildcard DNS record",
    );
    if let Some(ip) = ip {
        let (domain, [effect, limit]) = address_domain(ip);
        option(&domain, effect);
        option("", limit);
    }
    option(
        LOCAL_DOMAIN,
        "resolves only on this host, but is not private",
    );
    option(SKIP, "no default URLs");
    let Some(domain) = ask(terminal, "Base domain", default, parse_domain)? else {
        return Ok(None);
    };
    client
        .patch::<IngressView>(
            "/v1/ingress",
            &json!({ "base_domain": domain }),
            "cannot set the base domain",
        )
        .await?;
    if domain != LOCAL_DOMAIN {
        terminal.note(&format!("URLs work once *.{domain} resolves to a node"));
    }
    Ok(Some(domain))
}

/// Returns a domain that resolves to an address, and two lines that describe it.
fn address_domain(ip: Ipv4Addr) -> (String, [&'static str; 2]) {
    let description = match is_public(ip) {
        true => [
            "a third party's DNS name for this address; HTTPS may fail,",
            "because all its users share one Let's Encrypt rate limit",
        ],
        false => [
            "a third party's DNS name for this private address;",
            "works only inside this network, and gets no certificate",
        ],
    };
    let domain = format!("{}.sslip.io", ip.to_string().replace('.', "-"));
    (domain, description)
}

async fn create_administrator(
    client: &Client,
    terminal: &Terminal,
) -> Result<Option<String>, Failure> {
    terminal.note(&format!(
        "\nCreate the first administrator, or answer `{SKIP}`."
    ));
    let parse = |text: &str| UserName::new(text).map_err(|error| error.to_string());
    let default = std::env::var("SUDO_USER")
        .ok()
        .filter(|name| name != "root" && parse(name).is_ok());
    let Some(name) = ask(
        terminal,
        "User name",
        default.as_deref().unwrap_or("operator"),
        parse,
    )?
    else {
        return Ok(None);
    };
    let user = NewUser {
        name: name.clone(),
        password: Some(until_valid(terminal, || read_password(terminal))?),
    };
    client
        .post::<User>("/v1/users", &user, "cannot add the administrator")
        .await?;
    client
        .post::<Binding>(
            "/v1/bindings",
            &json!({ "user": name, "role": "admin" }),
            "cannot grant the role",
        )
        .await
        .map_err(|failure| failure.hint(format!("run `optimus access grant {name} admin`")))?;
    Ok(Some(name.to_string()))
}

fn read_password(terminal: &Terminal) -> Result<SecretValue, Failure> {
    let password = read_new_password(
        &format!("Password (at least {PASSWORD_MIN} characters): "),
        terminal,
    )?;
    validate_new_password(password.reveal()).map_err(|error| Failure::usage(error.to_string()))?;
    Ok(password)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_a_private_address_is_offered_with_its_limits() {
        let (name, [effect, limit]) = address_domain(Ipv4Addr::new(172, 31, 4, 9));
        assert_eq!(name, "172-31-4-9.sslip.io");
        assert!(effect.contains("private") && limit.contains("no certificate"));
        let (_, [effect, limit]) = address_domain(Ipv4Addr::new(203, 0, 113, 7));
        assert!(!effect.contains("private") && limit.contains("rate limit"));
    }
}
