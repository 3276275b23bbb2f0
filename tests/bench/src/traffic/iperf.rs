//! The throughput of one TCP connection, measured with `iperf3`.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::NetworkPath;

pub(crate) const IPERF_PORT: u16 = 5201;
/// The time limit of a measurement, which sends data for one second.
const IPERF_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends data from the client to the server for one second. Returns the received rate in Gbit/s.
pub(crate) async fn measure_throughput(iperf: &Path, path: &NetworkPath) -> anyhow::Result<f64> {
    let command = |arguments: String| {
        let mut command = Command::new(iperf);
        command.args(format!("--port {IPERF_PORT} {arguments}").split(' '));
        command
    };
    let mut server = command(format!(
        "--server --one-off --forceflush --bind {}",
        path.server.ip
    ));
    let mut client = command(format!("--client {} --time 1 --json", path.client.ip));
    let measure = async {
        let mut server = path.server.spawn(&mut server)?;
        let mut output = BufReader::new(server.stdout.as_mut().context("stdout is not piped")?).lines();
        // The server prints its first line once it is listening.
        output
            .next_line()
            .await?
            .context("the iperf3 server did not start")?;
        let report = path.client.run(&mut client).await?;
        server.wait().await?;
        parse_gigabits(&report).with_context(|| format!("iperf3 reported no throughput: {report}"))
    };
    timeout(IPERF_TIMEOUT, measure)
        .await
        .context("iperf3 did not finish")?
}

/// Returns the received rate in a report of `iperf3 --json`, in Gbit/s.
pub(crate) fn parse_gigabits(report: &str) -> Option<f64> {
    let report: serde_json::Value = serde_json::from_str(report).ok()?;
    Some(report.pointer("/end/sum_received/bits_per_second")?.as_f64()? / 1e9)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throughput_is_the_rate_at_the_receiver() {
        let report =
            r#"{"end": {"sum_sent": {"bits_per_second": 3e9}, "sum_received": {"bits_per_second": 2e9}}}"#;
        assert_eq!(parse_gigabits(report), Some(2.0));
        assert_eq!(
            parse_gigabits(r#"{"end": {}, "error": "unable to connect"}"#),
            None
        );
    }
}
