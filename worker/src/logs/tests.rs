use super::*;
use bulkhead_launcher_client::testing::{FakeLauncher, connected};
use bulkhead_launcher_protocol::log_file::{LogWriter, MAX_RECORD_BYTES};
use bulkhead_launcher_protocol::message::{LauncherReply, Request};
use std::os::fd::OwnedFd;
use std::path::Path;

const TASK: TaskId = TaskId::from_bytes([1; 16]);
const SMALL: u64 = 256 << 10; // two files of the minimum size

fn writer(directory: &Path) -> LogWriter {
    LogWriter::create(File::open(directory).expect("directory").into(), SMALL).expect("log")
}

fn open(directory: &Path) -> Vec<File> {
    let files = ["previous", "current"].map(|name| File::open(directory.join(name)));
    files.into_iter().filter_map(Result::ok).collect()
}

fn text(lines: &[LogLine]) -> Vec<String> {
    lines
        .iter()
        .map(|line| String::from_utf8_lossy(&line.text).into_owned())
        .collect()
}

/// Responds to requests for the log files, as the launcher does.
async fn serve_log_files(launcher: &FakeLauncher, directory: &Path) {
    loop {
        let (envelope, _) = launcher.next().await;
        assert!(matches!(envelope.request, Request::Logs { .. }));
        let files: Vec<OwnedFd> = open(directory).into_iter().map(OwnedFd::from).collect();
        launcher.reply(envelope.id, Ok(LauncherReply::Logs), &files);
    }
}

async fn read_log(directory: &Path, request: LogRequest) -> Vec<LogLine> {
    read_log_with(directory, request, || {}).await
}

/// Reads the log and runs `meanwhile` after the first batch.
async fn read_log_with(directory: &Path, request: LogRequest, meanwhile: impl FnOnce()) -> Vec<LogLine> {
    let (runtime, launcher, _events, _driver) = connected();
    let (mut lines, mut meanwhile) = (Vec::new(), Some(meanwhile));
    let take = |part| {
        lines.extend(part);
        meanwhile.take().into_iter().for_each(|action| action());
        std::future::ready(true)
    };
    tokio::select! {
        read = read(&runtime, TASK, &request, take) => read.expect("a log"),
        () = serve_log_files(&launcher, directory) => unreachable!("the fake launcher never returns"),
    }
    lines
}

#[tokio::test]
async fn log_lines_are_assembled_separately_for_stdout_and_stderr() {
    let directory = tempfile::tempdir().expect("directory");
    let mut log = writer(directory.path());
    log.append(LogRecordKind::Output, 1_000_000, b"one\ntw");
    log.append(LogRecordKind::Error, 2_000_000, b"oh\n");
    log.append(LogRecordKind::Output, 3_000_000, b"o\nrest");
    let lines = read_log(directory.path(), LogRequest::default()).await;
    let summary: Vec<_> = lines
        .iter()
        .map(|l| (l.at, l.stderr, l.text.as_slice()))
        .collect();
    assert_eq!(
        summary,
        [
            (1, false, &b"one"[..]),
            (2, true, b"oh"),
            (1, false, b"two"),
            (3, false, b"rest")
        ]
    );
}

#[tokio::test]
async fn log_file_whose_header_is_not_written_yet_has_no_lines() {
    let directory = tempfile::tempdir().expect("directory");
    let (previous, current) = (
        directory.path().join("previous"),
        directory.path().join("current"),
    );
    File::create(&current).expect("a new log");
    assert!(read_log(directory.path(), LogRequest::default()).await.is_empty());

    writer(directory.path()).append(LogRecordKind::Output, 1, b"first\n");
    std::fs::rename(&current, previous).expect("a rotation begins");
    File::create(&current).expect("the next file");
    let lines = read_log(directory.path(), LogRequest::default()).await;
    assert_eq!(text(&lines), ["first"]);
}

#[tokio::test]
async fn tail_and_since_options_filter_log_lines() {
    let directory = tempfile::tempdir().expect("directory");
    let mut log = writer(directory.path());
    for n in 1..=9u64 {
        log.append(LogRecordKind::Output, n * 1_000_000, format!("{n}\n").as_bytes());
    }
    log.finish(9_000_000);
    let cases: [(Option<u64>, i64, &[&str]); 4] = [
        (Some(2), 0, &["8", "9"]),
        (None, 8, &["8", "9"]),
        (Some(0), 0, &[]),
        (Some(9), 9, &["9"]),
    ];
    for (tail, since_ms, expected) in cases {
        let lines = read_log(
            directory.path(),
            LogRequest {
                tail,
                since: since_ms,
                ..Default::default()
            },
        )
        .await;
        assert_eq!(text(&lines), expected, "tail {tail:?} since {since_ms}");
    }
}

#[tokio::test]
async fn following_a_log_continues_across_rotation_and_stops_at_task_exit() {
    let directory = tempfile::tempdir().expect("directory");
    let mut log = writer(directory.path());
    log.append(LogRecordKind::Output, 1, b"first\n");
    let request = LogRequest {
        follow: true,
        ..LogRequest::default()
    };
    let meanwhile = || {
        // Write slightly more than one file, so that the reader must request the next.
        for _ in 0..5 {
            log.append(
                LogRecordKind::Output,
                2,
                &[vec![b'x'; 30_000], b"\n".to_vec()].concat(),
            );
        }
        log.append(LogRecordKind::Output, 3, b"last");
        log.finish(4);
    };
    let lines = read_log_with(directory.path(), request, meanwhile).await;
    assert!(directory.path().join("previous").exists(), "the log was rotated");
    let texts = text(&lines);
    assert_eq!(
        (texts.len(), texts[0].as_str(), texts[6].as_str()),
        (7, "first", "last")
    );
}

#[tokio::test]
async fn log_resumes_after_any_line_of_one_millisecond_across_a_rotation() {
    let directory = tempfile::tempdir().expect("directory");
    let mut log = writer(directory.path());
    for _ in 0..6 {
        log.append(
            LogRecordKind::Output,
            1,
            &[&b"a\nb\n"[..], &[b'x'; 30_000]].concat(),
        );
        log.append(LogRecordKind::Error, 1, b"c\n");
    }
    log.finish(1);
    assert!(directory.path().join("previous").exists(), "the log was rotated");
    let lines = read_log(directory.path(), LogRequest::default()).await;
    let mut cursor = LogCursor::default();
    for (index, line) in lines.iter().enumerate() {
        cursor.advance(line);
        let request = LogRequest {
            after: Some(cursor.clone()),
            ..LogRequest::default()
        };
        let rest = read_log(directory.path(), request).await;
        assert!(rest == lines[index + 1..], "after line {index}");
    }
}

#[test]
fn log_files_overwritten_before_reading_are_reported_as_a_gap() {
    let directory = tempfile::tempdir().expect("directory");
    let mut log = writer(directory.path());
    log.append(LogRecordKind::Output, 1, b"first\n");
    let mut reader = LogReader::default();
    reader.open(open(directory.path())).expect("open");
    assert_eq!(text(&reader.read().expect("read").1), ["first"]);
    let round = |log: &mut LogWriter| {
        for _ in 0..5 {
            log.append(
                LogRecordKind::Output,
                2,
                &[vec![b'x'; 30_000], b"\n".to_vec()].concat(),
            );
        }
    };
    round(&mut log);
    while !reader.files.is_empty() {
        reader.read().expect("read"); // to the end of the first file
    }
    (0..4).for_each(|_| round(&mut log));
    reader.open(open(directory.path())).expect("open");
    let lines = text(&reader.read().expect("read").1);
    assert!(
        lines[0].contains("were overwritten"),
        "{:?}",
        &lines[0][..40.min(lines[0].len())]
    );
}

#[test]
fn log_line_is_split_only_above_the_size_limit() {
    let mut lines = LineBuffer::default();
    let record = vec![b'x'; MAX_RECORD_BYTES];
    for _ in 0..limits::MAX_LOG_LINE_BYTES / MAX_RECORD_BYTES {
        lines.add(0, false, &record);
    }
    lines.add(0, false, b"\n");
    let whole = lines.take();
    assert_eq!(whole.len(), 1);
    assert_eq!(whole[0].text.len(), limits::MAX_LOG_LINE_BYTES);

    for _ in 0..3 * limits::MAX_LOG_LINE_BYTES / MAX_RECORD_BYTES {
        lines.add(0, false, &record);
    }
    assert_eq!(lines.take().len(), 2);
}

#[test]
fn invalid_log_file_is_rejected() {
    let directory = tempfile::tempdir().expect("directory");
    let path = directory.path().join("current");
    std::fs::write(&path, [0; 64]).expect("write");
    let opened = LogReader::default().open(vec![File::open(&path).expect("open")]);
    assert!(matches!(opened, Err(LogError::Corrupt(_))));
}

#[test]
fn log_batches_fit_in_one_message_and_keep_all_lines() {
    let line = |n: usize| LogLine {
        task_id: Vec::new(),
        at: 0,
        stderr: false,
        text: vec![b'x'; n],
        position: 0,
    };
    let lines: Vec<_> = (0..40).map(|n| line(n * 1000)).collect();
    let mut left = VecDeque::from(lines.clone());
    let parts = std::iter::from_fn(|| (!left.is_empty()).then(|| take_batch(&mut left)));
    let all: Vec<_> = parts.collect();
    assert!(all.len() > 1);
    assert!(
        all.iter()
            .all(|part| part.iter().map(|l| l.text.len()).sum::<usize>() <= limits::CHUNK_BYTES)
    );
    assert_eq!(all.concat(), lines);
}

#[tokio::test]
async fn log_with_very_many_lines_is_sent_before_its_end_is_read() {
    let directory = tempfile::tempdir().expect("directory");
    let handle = File::open(directory.path()).expect("directory");
    let mut log = LogWriter::create(handle.into(), 10 << 20).expect("log");
    let empty_lines = vec![b'\n'; MAX_RECORD_BYTES];
    for _ in 0..12 {
        log.append(LogRecordKind::Output, 1, &empty_lines);
    }
    let meanwhile = || {
        log.append(LogRecordKind::Output, 2, b"late\n");
    };
    let lines = read_log_with(directory.path(), LogRequest::default(), meanwhile).await;
    assert_eq!(text(&lines[12 * MAX_RECORD_BYTES..]), ["late"]);
}
