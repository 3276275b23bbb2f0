//! `ui`: serves the dashboard on loopback, with the user's own credential.

mod browser;
mod cluster;

use bulkhead_client::error::ResultExt as _;
use bulkhead_web::{Dashboard, Descriptions, LOGIN_LINK_LIFETIME};
use clap::Args;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use self::cluster::DashboardCluster;
use crate::app::CliInvocation;
use crate::commands::{audit, events, grant, group};
use crate::error::{CliError, Code, Exit};
use crate::output::text;

const DESCRIPTIONS: Descriptions = Descriptions {
    event_detail: events::detail,
    audit_actor: audit::format_actor,
    audit_detail: audit::detail,
    granted_resource: grant::format_resource,
    group_state: group::view::state,
    instance_phase: group::view::phase,
};

/// Flags of `ui`.
#[derive(Debug, Args)]
pub(crate) struct UiArgs {
    /// Port of 127.0.0.1 to listen on [default: a free port]
    #[arg(long)]
    port: Option<u16>,
    /// Only print the login link, and do not open a browser
    #[arg(long)]
    no_open: bool,
}

pub(crate) async fn run(args: UiArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let mut connection = app.connect()?;
    connection.status().await?;
    let cluster = DashboardCluster::new(connection);
    let bound = Dashboard::bind(args.port.unwrap_or(0), cluster.name(), DESCRIPTIONS).await;
    let dashboard = bound.or_error(
        Code::CannotListen,
        "--port",
        "choose another port, or omit --port",
    )?;
    tokio::select! {
        never = Box::pin(dashboard.serve(&cluster)) => match never {},
        exit = Box::pin(offer_links(&dashboard, &args, app)) => exit,
    }
}

/// Prints a login link, and another one whenever the user asks for it. Returns when the command is told to stop.
async fn offer_links(
    dashboard: &Dashboard,
    args: &UiArgs,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let listen = |kind| signal(kind).or_error(Code::Internal, "signals", "check the limit on open files");
    let new_link = || {
        dashboard
            .create_login_link()
            .or_error(Code::Internal, "login link", "try again")
    };
    dashboard.loaded().await;
    let mut interrupted = listen(SignalKind::interrupt())?;
    let mut terminated = listen(SignalKind::terminate())?;
    let mut signaled = listen(SignalKind::user_defined1())?;
    let mut entered = lines_from_terminal();
    let lifetime = text::rough_duration(LOGIN_LINK_LIFETIME);
    app.print_credential_warnings();
    app.start_stream();
    app.info(&format!(
        "This link opens the dashboard. It works once, within {lifetime}:"
    ));
    show_link(app, &new_link()?)?;
    app.info(&match entered {
        Some(_) => "Press Enter for another link, and Ctrl-C to stop.".to_owned(),
        None => format!(
            "'kill -USR1 {0}' prints another link, and 'kill {0}' stops the dashboard.",
            std::process::id()
        ),
    });
    let mut _redirect_file = None;
    if !args.no_open && browser::is_available() {
        match browser::open(&new_link()?) {
            Ok(file) => _redirect_file = Some(file),
            Err(error) => app.print_stderr(&format!(
                "warning: cannot open a browser: {error}; open the link yourself"
            )),
        }
    } else if !args.no_open {
        let port = dashboard.port();
        app.info(&format!(
            "From another machine, first run: ssh -o ExitOnForwardFailure=yes -L 127.0.0.1:{port}:127.0.0.1:{port} \
             -L '[::1]:{port}:127.0.0.1:{port}' THIS_HOST"
        ));
    }
    loop {
        tokio::select! {
            _ = interrupted.recv() => return Ok(Exit::Interrupted),
            _ = terminated.recv() => return Ok(Exit::Done),
            _ = signaled.recv() => {}
            Some(()) = async { entered.as_mut()?.recv().await } => {}
        }
        show_link(app, &new_link()?)?;
    }
}

fn show_link(app: &mut CliInvocation<'_>, url: &str) -> Result<(), CliError> {
    #[derive(Serialize)]
    struct LoginLink<'a> {
        url: &'a str,
    }
    app.show(|| format!("{url}\n"), || LoginLink { url })
}

/// Reports each line that the user enters. Returns `None` unless the command runs in the foreground of a terminal,
/// because reading would stop a background job.
fn lines_from_terminal() -> Option<mpsc::Receiver<()>> {
    let foreground = rustix::termios::tcgetpgrp(std::io::stdin()).ok()?;
    if foreground != rustix::process::getpgrp() {
        return None;
    }
    let (sender, receiver) = mpsc::channel(1);
    // Not a blocking task of the runtime, whose shutdown would wait for the next line.
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .map_while(Result::ok)
            .try_for_each(|_| sender.blocking_send(()))
    });
    Some(receiver)
}
