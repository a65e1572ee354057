//! `optimus serve`: the web server of static sites and PHP applications, and of the uploads in volumes.

mod caching;
mod htaccess;
mod php;
mod scripts;
mod site;
#[cfg(test)]
mod tests;
#[cfg(target_os = "linux")]
pub(super) mod uploads;

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::{Extension, Router};
use tower::ServiceExt;
use tower_http::compression::CompressionLayer;
use tower_http::services::ServeFile;

use self::site::{Site, SiteKind, Target};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus serve public        # Serve public/ on $PORT, or 8080
  optimus serve dist --app    # Serve index.html for unknown paths
  optimus serve public --php  # Run PHP scripts with PHP-FPM";

const UNSUPPORTED_RULE_HINT: &str =
    "remove the rule; to require a password, set `ingress.auth` in optimus.toml";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory to serve
    #[arg(value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Serve index.html for paths that match no file (for single-page applications)
    #[arg(long, conflicts_with = "php")]
    app: bool,
    /// Run PHP scripts, and index.php for paths that match no file
    #[arg(long)]
    php: bool,
    /// Number of PHP workers [default: one per 128 MiB of the memory limit, at least 2]
    #[arg(long, value_name = "N", requires = "php", value_parser = clap::value_parser!(u16).range(1..=1024))]
    workers: Option<u16>,
    /// PHP extension without which the application must not start (repeatable)
    #[arg(long = "extension", value_name = "NAME", requires = "php")]
    extensions: Vec<String>,
    /// Port to listen on
    #[arg(long, env = "PORT", default_value_t = 8080)]
    port: u16,
}

struct Server {
    site: Site,
    workers: Option<php::Workers>,
}

pub async fn run(args: Args, terminal: Terminal) -> Result<(), Failure> {
    let headline = format!("cannot serve {}", args.dir.display());
    let failure = |cause: String| Failure::new(Exit::Failed, headline.clone()).because(cause);
    let failed = |error: std::io::Error| failure(error.to_string());
    let root = args.dir.canonicalize().map_err(failed)?;
    if !root.is_dir() {
        return Err(Failure::usage(headline.clone()).because("not a directory"));
    }
    let kind = match (args.php, args.app) {
        (true, _) => SiteKind::Php,
        (_, true) => SiteKind::SinglePage,
        _ => SiteKind::Static,
    };
    let mut site = Site::new(root, kind);
    site.is_project_root = std::env::current_dir().is_ok_and(|dir| dir == site.root);
    if args.php {
        (site.record_scripts(&scripts::volumes())).map_err(|error| failure(error.to_string()))?;
    }
    // Failing here keeps the previous release, which a site that locks its visitors out would replace.
    if let Some(rule) = site.find_unsupported_rule() {
        return Err(failure(rule).hint(UNSUPPORTED_RULE_HINT));
    }
    let count = args.workers.unwrap_or_else(php::default_worker_count);
    let pool = match args.php {
        true => Some(php::Pool::start(count, &args.extensions).await),
        false => None,
    };
    let pool = pool
        .transpose()
        .map_err(|error| failure(error.to_string()))?;
    let workers = pool.as_ref().map(|pool| php::Workers::new(pool, count));

    let listener = tokio::net::TcpListener::bind(("0.0.0.0", args.port))
        .await
        .map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    terminal.note(&format!(
        "serving {} on http://{address}",
        args.dir.display()
    ));
    // PHP's output arrives in pieces, each of which would otherwise wait for an acknowledgement.
    let listener =
        axum::serve::ListenerExt::tap_io(listener, |stream| _ = stream.set_nodelay(true));
    let service =
        router(Server { site, workers }).into_make_service_with_connect_info::<SocketAddr>();
    let serving = axum::serve(listener, service).with_graceful_shutdown(stop_requested());
    let Some(mut pool) = pool else {
        return serving.await.map_err(failed);
    };
    tokio::select! {
        result = serving.into_future() => result.map_err(failed)?,
        status = pool.exited() => return Err(failure(format!("PHP stopped ({})", status.map_err(failed)?))),
    }
    pool.stop().await;
    Ok(())
}

async fn stop_requested() {
    let term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate());
    let Ok(mut term) = term else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = term.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

fn router(server: Server) -> Router {
    let server = Arc::new(server);
    Router::new()
        .fallback(serve_static)
        .with_state(server.clone())
        .layer(middleware::from_fn(caching::add_headers))
        .layer(middleware::from_fn_with_state(server, dispatch))
        .layer(CompressionLayer::new())
}

/// Finds the request's target. A script runs here, because it sets its own cache headers.
async fn dispatch(State(server): State<Arc<Server>>, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let shared = server.clone();
    let located = tokio::task::spawn_blocking(move || (shared.site.locate(&head), head));
    let Ok((target, head)) = located.await else {
        return error_page(StatusCode::INTERNAL_SERVER_ERROR);
    };
    let mut request = Request::from_parts(head, body);
    if let (Target::Script(script), Some(workers)) = (&target, &server.workers) {
        return workers.run(&server.site.root, script, request).await;
    }
    request.extensions_mut().insert(target);
    next.run(request).await
}

async fn serve_static(
    State(server): State<Arc<Server>>,
    Extension(target): Extension<Target>,
    request: Request,
) -> Response {
    match target {
        Target::Forbidden => error_page(StatusCode::FORBIDDEN),
        Target::UnreleasedScript => {
            log(&format!(
                "denied {}: the script is in a volume or is newer than this server, so it may be an upload; deploy it with the source",
                request.uri().path()
            ));
            error_page(StatusCode::FORBIDDEN)
        }
        Target::UnsupportedRule(rule) => {
            log(&format!(
                "denied {}: {rule}; {UNSUPPORTED_RULE_HINT}",
                request.uri().path()
            ));
            error_page(StatusCode::FORBIDDEN)
        }
        Target::Redirect(status, location) => {
            let status = StatusCode::from_u16(status).unwrap_or(StatusCode::FOUND);
            (status, [(header::LOCATION, location)]).into_response()
        }
        Target::Directory => add_slash(request.uri()),
        _ if !matches!(*request.method(), Method::GET | Method::HEAD) => (
            StatusCode::METHOD_NOT_ALLOWED,
            [(header::ALLOW, "GET, HEAD")],
        )
            .into_response(),
        Target::File(path) => serve_file(path, request).await,
        Target::NotFound | Target::Script(_) => {
            let page = server.site.root.join("404.html");
            if !page.is_file() {
                return error_page(StatusCode::NOT_FOUND);
            }
            // The request's conditional headers refer to another file.
            let response = serve_file(page, Request::new(Body::empty())).await;
            (StatusCode::NOT_FOUND, response).into_response()
        }
    }
}

/// Redirects to a directory. A second leading slash would name another host.
fn add_slash(uri: &Uri) -> Response {
    let path = uri.path().trim_start_matches(['/', '\\']);
    let query = uri.query().map(|query| format!("?{query}"));
    Redirect::temporary(&format!("/{path}/{}", query.unwrap_or_default())).into_response()
}

async fn serve_file(path: PathBuf, request: Request) -> Response {
    match ServeFile::new(path).oneshot(request).await {
        Ok(response) => response.into_response(),
        Err(never) => match never {},
    }
}

fn error_page(status: StatusCode) -> Response {
    let reason = status.canonical_reason().unwrap_or_default().to_lowercase();
    (status, format!("{reason}\n")).into_response()
}

fn log(message: &str) {
    let _ = writeln!(std::io::stderr(), "{message}");
}
