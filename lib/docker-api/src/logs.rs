//! Encodes log lines in Docker's multiplexed stream format.
//!
//! Each line is one frame. Its 8-byte header holds the stream (1 for stdout, 2 for stderr, 3 for an error), three
//! zero bytes, and the payload length as a big-endian 32-bit number.

use bulkhead_proto::wire::{LogLine, LogsRequest};

use crate::error::ApiError;
use crate::query::QueryParameters;
use crate::view;

/// The service and node of the task that wrote a log line. Docker's clients look up their names by ID.
#[derive(Debug, Clone, Copy)]
pub struct LogSource<'a> {
    pub service_id: &'a str,
    pub node_id: &'a str,
    /// Docker sends the output of a terminal without frames.
    pub has_terminal: bool,
}

/// Returns the request for the lines that a query selects. The caller adds the service or task.
pub fn request(query: &QueryParameters) -> Result<LogsRequest, ApiError> {
    query.allow(&[
        "stdout",
        "stderr",
        "follow",
        "since",
        "tail",
        "timestamps",
        "details",
    ])?;
    if !query.is_enabled("stdout") && !query.is_enabled("stderr") {
        return Err(ApiError::parameter(
            "stdout",
            "choose at least one of stdout and stderr",
        ));
    }
    Ok(LogsRequest {
        follow: query.is_enabled("follow"),
        tail: match query.option("tail") {
            "" | "all" | "-1" => None,
            _ => Some(query.number("tail")?),
        },
        since: query.time_ms("since")?.unwrap_or(0),
        ..Default::default()
    })
}

/// Encodes a log line as one frame of Docker's log stream. The result is empty if the query did not request
/// the output stream (stdout or stderr) that the line came from.
pub fn encode(line: &LogLine, source: LogSource<'_>, query: &QueryParameters) -> Vec<u8> {
    let (stream_name, stream_number) = if line.stderr { ("stderr", 2) } else { ("stdout", 1) };
    if !query.is_enabled(stream_name) {
        return Vec::new();
    }
    let mut prefix = String::new();
    if query.is_enabled("timestamps") {
        // Docker prints nine digits, so that timestamps sort as text.
        let time = jiff::Timestamp::from_millisecond(line.at).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
        prefix = format!("{time:.9} ");
    }
    if query.is_enabled("details") {
        let LogSource {
            service_id, node_id, ..
        } = source;
        let task_id = view::id(&line.task_id);
        prefix += &format!("com.docker.swarm.node.id={node_id},com.docker.swarm.service.id={service_id},");
        prefix += &format!("com.docker.swarm.task.id={task_id} ");
    }
    let payload = [prefix.as_bytes(), &line.text, b"\n"].concat();
    if source.has_terminal {
        payload
    } else {
        frame(stream_number, &payload)
    }
}

/// Encodes the last frame of an incomplete log. Docker's clients fail with its message.
pub fn encode_error(reason: &str) -> Vec<u8> {
    frame(3, format!("incomplete log stream: {reason}\n").as_bytes())
}

fn frame(stream_number: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX).to_be_bytes();
    [&[stream_number, 0, 0, 0], &length, payload].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_have_a_fixed_width() {
        let query = QueryParameters::parse("stdout=1&timestamps=1").expect("valid");
        let source = LogSource {
            service_id: "",
            node_id: "",
            has_terminal: false,
        };
        for (at, expected) in [
            (1_000, "1970-01-01T00:00:01.000000000Z \n"),
            (1_500, "1970-01-01T00:00:01.500000000Z \n"),
        ] {
            let line = LogLine {
                at,
                ..Default::default()
            };
            assert_eq!(&encode(&line, source, &query)[8..], expected.as_bytes());
        }
    }
}
