//! The two-factor steps of `optimus login`: entering a code, and setting up an authenticator app.

use optimus_api_types::access::{
    AccessTokenResponse, TokenRequest, TwoFactorSetup, TwoFactorSetupRequest,
};
use optimus_common::reason::{Code, code};
use optimus_common::secret::SecretValue;
use reqwest::Url;

use super::login::read_password;
use crate::client;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

const HEADLINE: &str = "cannot log in";
/// Number of codes that a user may enter on a terminal during the setup, so that a typo needs no new secret.
const SETUP_ATTEMPTS: u32 = 3;

/// Logs in with the password in `request`, and prompts for the second factor or sets one up as the server requires.
pub async fn log_in(
    http: &reqwest::Client,
    base: &Url,
    mut request: TokenRequest,
    enable: bool,
    terminal: &Terminal,
) -> Result<AccessTokenResponse, Failure> {
    if enable {
        return set_up(http, base, request, terminal).await;
    }
    match client::log_in(http, base, &request, HEADLINE).await {
        Err(failure) if has_code(&failure, code::OTP_REQUIRED) => {
            request.otp = Some(read_otp(None, terminal)?);
            client::log_in(http, base, &request, HEADLINE).await
        }
        Err(failure) if has_code(&failure, code::TWO_FACTOR_SETUP_REQUIRED) => {
            // The invitation has already created the account.
            if request.invitation.take().is_some() {
                terminal.note("created your account");
            }
            if !terminal.stdin_tty {
                return Err(failure);
            }
            terminal.note("this cluster requires two-factor login");
            set_up(http, base, request, terminal).await
        }
        result => result,
    }
}

async fn set_up(
    http: &reqwest::Client,
    base: &Url,
    mut request: TokenRequest,
    terminal: &Terminal,
) -> Result<AccessTokenResponse, Failure> {
    let headline = "cannot set up two-factor login";
    let (user, password) = (request.user.clone())
        .zip(request.password.clone())
        .ok_or_else(|| Failure::usage(headline).because("it requires a password login"))?;
    let begin = TwoFactorSetupRequest { user, password };
    let setup: TwoFactorSetup =
        client::post_login_step(http, base, "/v1/two-factor:begin", &begin, headline).await?;
    if terminal.stderr_paint().0 {
        terminal.note_raw(&draw_qr_code(&setup.qr_code));
    }
    let key = escape_control(setup.totp_secret.reveal());
    terminal.note_raw(&format!("add this key to your authenticator app: {key}\n"));
    request.totp_secret = Some(setup.totp_secret);
    let mut attempts_left = if terminal.stdin_tty {
        SETUP_ATTEMPTS
    } else {
        1
    };
    let tokens = loop {
        attempts_left -= 1;
        request.otp = Some(read_password("Code from the app: ", terminal)?);
        match client::log_in(http, base, &request, headline).await {
            Err(failure) if has_code(&failure, code::OTP_REJECTED) && attempts_left > 0 => {
                terminal.note("incorrect code; try again, and check the device's clock");
            }
            result => break result?,
        }
    };
    terminal.note("enabled two-factor login and ended your other sessions");
    if !terminal.json {
        print_recovery_codes(&tokens.recovery_codes, terminal)?;
    }
    Ok(tokens)
}

/// Draws two rows of modules in each line, black on white, because scanners may not read an inverted code.
fn draw_qr_code(rows: &[String]) -> String {
    let draw_line = |pair: &[String]| {
        let is_dark =
            |y: usize, x: usize| pair.get(y).and_then(|row| row.as_bytes().get(x)) == Some(&b'1');
        let block = |x| match (is_dark(0, x), is_dark(1, x)) {
            (true, true) => '█',
            (true, false) => '▀',
            (false, true) => '▄',
            (false, false) => ' ',
        };
        let blocks: String = (0..pair[0].len()).map(block).collect();
        format!("\x1b[30;107m{blocks}\x1b[0m\n")
    };
    rows.chunks(2).map(draw_line).collect()
}

pub fn print_recovery_codes(codes: &[SecretValue], terminal: &Terminal) -> Result<(), Failure> {
    terminal.note("store these recovery codes safely; each replaces the app once, and they will not be shown again");
    for code in codes {
        terminal.line(&escape_control(code.reveal()))?;
    }
    Ok(())
}

/// Returns the value of `--otp`, or prompts for a code.
pub fn read_otp(flag: Option<&str>, terminal: &Terminal) -> Result<SecretValue, Failure> {
    match flag {
        Some(text) => parse_otp(text),
        None if terminal.stdin_tty => read_password("Two-factor or recovery code: ", terminal),
        None => Err(Failure::new(Exit::Denied, "a two-factor code is required")
            .hint("pass --otp CODE; scripts should use an API key instead")),
    }
}

pub fn parse_otp(text: &str) -> Result<SecretValue, Failure> {
    SecretValue::new(text.to_owned()).map_err(|_| Failure::usage("--otp requires a code"))
}

pub fn has_code(failure: &Failure, code: Code) -> bool {
    failure.code.as_deref() == Some(code.code)
}
