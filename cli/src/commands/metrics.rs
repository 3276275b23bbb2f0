//! `metrics`: the exporter through which Prometheus scrapes all daemons, and Prometheus's configuration for it.

mod bearer_token;
mod exporter;
mod runbooks;
mod targets;

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::error::{CHECK_PATH_HINT, ResultExt as _};
use bulkhead_client::input;
use bulkhead_client::login::parse_token;
use bulkhead_identity::tls::exporter::SERVER_NAME;
use bulkhead_platform::fs::remove_if_exists;
use bulkhead_platform::net::NetworkListener;
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_proto::limits;
use clap::{Args, Subcommand};
use http::uri::Authority;
use serde::Serialize;
use serde_json::json;

use self::bearer_token::BearerToken;
use crate::app::CliInvocation;
use crate::commands::login::create_context;
use crate::error::{CliError, Code, Exit};

const DEFAULT_ADDRESS: &str = "127.0.0.1:9743";
/// Maximum number of open connections. Prometheus spreads its scrapes over the scrape interval, but the scrape of an
/// unresponsive worker stays open for seconds.
const MAX_CONNECTIONS: usize = 512;

/// Subcommands of `metrics`.
#[derive(Debug, Subcommand)]
pub(crate) enum MetricsCommand {
    /// Serve the metrics of all managers and workers to Prometheus, until interrupted; needs the role 'metrics'
    Serve(ServeArgs),
    /// Print the Prometheus configuration that scrapes the cluster through 'metrics serve', and write the
    /// exporter's certificate next to the bearer token
    Config {
        /// Address at which Prometheus reaches 'metrics serve'
        #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_ADDRESS)]
        exporter: Authority,
        #[command(flatten)]
        token: BearerTokenArgs,
    },
    /// Print the runbooks of the alerts as an HTML page, which Prometheus serves from --web.user-assets
    Runbooks,
}

/// Flags of `metrics serve`.
#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// Address to listen on, with HTTPS
    #[arg(long, value_name = "IP:PORT", default_value = DEFAULT_ADDRESS)]
    listen: SocketAddr,
    #[command(flatten)]
    token: BearerTokenArgs,
    /// File with a login token, for an unattended first start. It is read only if the context has no credential yet
    #[arg(long, value_name = "FILE")]
    login_token_file: Option<PathBuf>,
}

/// The `--bearer-token-file` flag.
#[derive(Debug, Args)]
pub(crate) struct BearerTokenArgs {
    /// File with the token that Prometheus must send, from which the exporter derives its TLS key; created if it is
    /// missing [default: ~/.config/bulkhead/metrics.token]
    #[arg(long, value_name = "FILE")]
    bearer_token_file: Option<PathBuf>,
}

impl BearerTokenArgs {
    fn path(self, app: &CliInvocation<'_>) -> Result<PathBuf, CliError> {
        let path = self.bearer_token_file;
        let path = path.unwrap_or_else(|| app.environment.config.join("metrics.token"));
        std::path::absolute(&path).or_unreadable(&path)
    }
}

pub(crate) async fn run(command: MetricsCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        MetricsCommand::Serve(args) => Box::pin(serve(args, app)).await,
        MetricsCommand::Runbooks => app
            .raw_output("an HTML page")?
            .print(&runbooks::page())
            .map(|()| Exit::Done),
        MetricsCommand::Config { exporter, token } => {
            let token_file = token.path(app)?;
            write_certificate(&token_file)?;
            let result = ScrapeConfiguration {
                discovery_url: discovery_url(&exporter),
                bearer_token_file: token_file.display().to_string(),
                certificate_file: certificate_file(&token_file).display().to_string(),
                prometheus_yml: scrape_configuration(&exporter, &token_file),
            };
            app.show(|| result.prometheus_yml.clone(), || &result)?;
            Ok(Exit::Done)
        }
    }
}

async fn serve(args: ServeArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let token = BearerToken::load_or_create(&args.token.path(app)?)?;
    let listener = NetworkListener::bind(&args.listen.to_string()).await;
    let listener = listener.or_error(
        Code::CannotListen,
        args.listen,
        "choose another address with --listen",
    )?;
    if let Some(path) = &args.login_token_file {
        log_in_once(path, app).await?;
    }
    let connection = ApiConnection::with_credential(app.credential()?)?;
    app.info(&format!(
        "serving metrics at https://{}; 'bulkhead metrics config' prints the configuration for Prometheus",
        args.listen
    ));
    let listener = LimitedListener::new("metrics exporter", listener, MAX_CONNECTIONS);
    exporter::run(listener, token, connection, app).await
}

/// Logs in with the token in `path` unless an earlier start has done so, and makes the command use that context.
async fn log_in_once(path: &Path, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let context = app.new_context_name();
    if !app.contexts().at(&context).key_file().exists() {
        let token = input::read(path, limits::MAX_JOIN_TOKEN_BYTES, CHECK_PATH_HINT)?;
        create_context(app, &parse_token(token.text())?, Vec::new(), None).await?;
    }
    app.global.context = Some(context);
    Ok(())
}

fn certificate_file(token_file: &Path) -> PathBuf {
    token_file.with_added_extension("crt")
}

/// Writes the certificate that belongs to a bearer token. Every user may read it.
fn write_certificate(token_file: &Path) -> Result<(), CliError> {
    let tls = BearerToken::load_or_create(token_file)?.tls()?;
    let path = certificate_file(token_file);
    let write = || -> io::Result<()> {
        remove_if_exists(&path)?;
        let mut file = File::create_new(&path)?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(tls.certificate_pem().as_bytes())
    };
    let help = "run the command as a user who can write to the directory of the bearer token";
    write().or_error(Code::Unwritable, path.display(), help)
}

/// The result of `metrics config`.
#[derive(Serialize)]
struct ScrapeConfiguration {
    discovery_url: String,
    bearer_token_file: String,
    certificate_file: String,
    prometheus_yml: String,
}

fn discovery_url(exporter: &Authority) -> String {
    format!("https://{exporter}{}", targets::DISCOVERY_PATH)
}

/// Returns a complete `prometheus.yml`.
fn scrape_configuration(exporter: &Authority, token_file: &Path) -> String {
    // A JSON string is also a YAML string. In service discovery, Prometheus 2.42 has no default `type`.
    let url = json!(discovery_url(exporter));
    let certificate_file = json!(certificate_file(token_file).to_string_lossy());
    let token_file = json!(token_file.to_string_lossy());
    format!(
        "\
scrape_configs:
  - job_name: bulkhead
    scrape_interval: 15s
    http_sd_configs:
      - url: {url}
        refresh_interval: 15s
        authorization:
          type: Bearer
          credentials_file: {token_file}
        tls_config:
          ca_file: {certificate_file}
          server_name: {SERVER_NAME}
    scheme: https
    tls_config:
      ca_file: {certificate_file}
      server_name: {SERVER_NAME}
    authorization:
      type: Bearer
      credentials_file: {token_file}
    # Keep the following settings. Without them, a compromised worker could pose as another node, forge
    # `up` and `ALERTS`, or send any number of series.
    honor_labels: false
    honor_timestamps: false
    sample_limit: 50000
    label_limit: 16
    label_value_length_limit: 512
    metric_relabel_configs:
      - source_labels: [__name__]
        regex: (bulkhead|process)_.+
        action: keep
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_stack_uses_the_printed_scrape_configuration() {
        let exporter = Authority::from_static("exporter:9743");
        let printed = scrape_configuration(&exporter, Path::new("/run/secrets/bearer-token"));
        let example = include_str!("../../../examples/prometheus/prometheus.yml");
        assert!(example.ends_with(&printed), "{printed}");
    }
}
