//! Starts `bulkhead ui`, and requests its pages as a browser does, without rendering them.

use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_harness::{TestCluster, tool};
use bulkhead_platform::http_client::send_request;
use http::header::{ACCEPT, COOKIE, HOST, SET_COOKIE};
use http::{Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// The time allowed for any response, which is far longer than it needs.
const TIMEOUT: Duration = Duration::from_secs(120);
const MAX_HEADER_BYTES: usize = 64 << 10;

/// A running `bulkhead ui`, and a session with it. Dropping it kills the command.
#[derive(Debug)]
pub(super) struct Browser {
    _server: Child,
    host: String,
    port: u16,
    /// The path under which the pages are served, with both slashes.
    base: String,
    cookie: String,
}

/// The server-sent events of an open page.
#[derive(Debug)]
pub(super) struct PageStream {
    body: Incoming,
    _connection: AbortOnDropHandle<()>,
}

impl Browser {
    /// Starts the dashboard as the cluster's admin, and follows its login link.
    pub(super) async fn log_in(cluster: &TestCluster) -> anyhow::Result<Self> {
        let mut command = Command::from(tool::command(&cluster.cli_command()?));
        command.args(["ui", "--no-open", "--progress", "none"]);
        let mut server = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut lines = BufReader::new(server.stdout.take().context("stdout is piped")?).lines();
        let link = timeout(TIMEOUT, lines.next_line()).await??;
        let link: Uri = link.context("bulkhead ui printed no link")?.parse()?;
        let mut browser = Self {
            _server: server,
            host: link.authority().context("the link has no host")?.to_string(),
            port: link.port_u16().context("the link has no port")?,
            base: link.path().trim_end_matches("login").to_owned(),
            cookie: String::new(),
        };
        let login = format!("login?{}", link.query().unwrap_or_default());
        let (response, _connection) = browser.request(&login, "text/html").await?;
        let cookie = response
            .headers()
            .get(SET_COOKIE)
            .context("the login link set no cookie")?;
        cookie
            .to_str()?
            .split(';')
            .next()
            .unwrap_or_default()
            .clone_into(&mut browser.cookie);
        Ok(browser)
    }

    /// Loads what a first paint needs: the complete HTML of a page, and then its stylesheet.
    pub(super) async fn load(&self, page: &str) -> anyhow::Result<()> {
        let html = self.get(page).await?;
        let link = html.split('<').find(|tag| tag.contains("rel=\"stylesheet\""));
        let stylesheet = link.and_then(|tag| tag.split_once("href=\"")?.1.split('"').next());
        self.get(stylesheet.context("the page has no stylesheet")?)
            .await
            .map(drop)
    }

    /// Opens the stream of a page, and waits for its first event.
    pub(super) async fn open(&self, page: &str) -> anyhow::Result<PageStream> {
        let (response, connection) = self.request(page, "text/event-stream").await?;
        let mut stream = PageStream {
            body: response.into_body(),
            _connection: connection,
        };
        stream.wait_for_page_with("</html>").await?;
        Ok(stream)
    }

    async fn get(&self, path: &str) -> anyhow::Result<String> {
        let (response, _connection) = self.request(path, "*/*").await?;
        ensure!(
            response.status().is_success(),
            "/{path} returned {}",
            response.status()
        );
        let body = timeout(TIMEOUT, response.into_body().collect()).await??;
        Ok(String::from_utf8(body.to_bytes().into())?)
    }

    async fn request(
        &self,
        path: &str,
        accept: &str,
    ) -> anyhow::Result<(Response<Incoming>, AbortOnDropHandle<()>)> {
        let request = Request::get(format!("{}{path}", self.base))
            .header(HOST, &self.host)
            .header(COOKIE, &self.cookie)
            .header(ACCEPT, accept)
            .body(String::new())?;
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await?;
        Ok(timeout(TIMEOUT, send_request(stream, request, MAX_HEADER_BYTES)).await??)
    }
}

impl PageStream {
    /// Reads until an event that contains `text` has arrived completely.
    pub(super) async fn wait_for_page_with(&mut self, text: &str) -> anyhow::Result<()> {
        let read = async {
            let mut received = Vec::new();
            while !(received.ends_with(b"\n\n") && String::from_utf8_lossy(&received).contains(text)) {
                let frame = self
                    .body
                    .frame()
                    .await
                    .context("the dashboard closed the stream")??;
                received.extend(frame.into_data().unwrap_or_default());
            }
            Ok(())
        };
        timeout(TIMEOUT, read)
            .await
            .with_context(|| format!("the page did not show {text}"))?
    }

    /// Reads events for `duration`. Fails if the stream ends earlier.
    pub(super) async fn stay_open(&mut self, duration: Duration) -> anyhow::Result<()> {
        let read = async { while let Some(Ok(_)) = self.body.frame().await {} };
        ensure!(
            timeout(duration, read).await.is_err(),
            "the dashboard closed the stream"
        );
        Ok(())
    }
}
