use super::*;
use crate::runtime::tests::{Far, connected};
use bulkhead_launcher::log_file::{LogWriter, MAX_RECORD_BYTES};
use bulkhead_launcher::message::{Reply, Request};
use std::os::fd::OwnedFd;
use std::path::Path;

const TASK: TaskId = TaskId::from_bytes([1; 16]);
const SMALL: u64 = 256 << 10; // two files of the least size

fn writer(folder: &Path) -> LogWriter {
    LogWriter::create(File::open(folder).expect("folder").into(), SMALL).expect("log")
}

fn open(folder: &Path) -> Vec<File> {
    let files = ["previous", "current"].map(|name| File::open(folder.join(name)));
    files.into_iter().filter_map(Result::ok).collect()
}

fn text(lines: &[LogLine]) -> Vec<String> {
    lines
        .iter()
        .map(|line| String::from_utf8_lossy(&line.text).into_owned())
        .collect()
}

/// Answers requests for the log files, as the launcher does.
async fn give_files(far: &Far, folder: &Path) {
    loop {
        let (envelope, _) = far.next().await;
        assert!(matches!(envelope.request, Request::Logs { .. }));
        let files: Vec<OwnedFd> = open(folder).into_iter().map(OwnedFd::from).collect();
        far.reply(envelope.id, Ok(Reply::Logs), &files);
    }
}

async fn ask(folder: &Path, asked: LogRequest) -> Vec<LogLine> {
    ask_and(folder, asked, || {}).await
}

/// The same, with something that happens after the first part.
async fn ask_and(folder: &Path, asked: LogRequest, meanwhile: impl FnOnce()) -> Vec<LogLine> {
    let (runtime, far, _events, _driver) = connected();
    let (mut lines, mut meanwhile) = (Vec::new(), Some(meanwhile));
    let take = |part| {
        lines.extend(part);
        meanwhile.take().into_iter().for_each(|it| it());
        std::future::ready(true)
    };
    tokio::select! {
        read = read(&runtime, TASK, &asked, take) => read.expect("a log"),
        () = give_files(&far, folder) => unreachable!("it answers for ever"),
    }
    lines
}

#[tokio::test]
async fn lines_are_whole_and_their_streams_apart() {
    let folder = tempfile::tempdir().expect("folder");
    let mut log = writer(folder.path());
    log.append(Stream::Output, 1_000_000, b"one\ntw");
    log.append(Stream::Error, 2_000_000, b"oh\n");
    log.append(Stream::Output, 3_000_000, b"o\nrest");
    let lines = ask(folder.path(), LogRequest::default()).await;
    let shown: Vec<_> = lines
        .iter()
        .map(|l| (l.at, l.stderr, l.text.as_slice()))
        .collect();
    assert_eq!(
        shown,
        [
            (1, false, &b"one"[..]),
            (2, true, b"oh"),
            (1, false, b"two"),
            (3, false, b"rest")
        ]
    );
}

#[tokio::test]
async fn tail_and_since_choose() {
    let folder = tempfile::tempdir().expect("folder");
    let mut log = writer(folder.path());
    for n in 1..=9u64 {
        log.append(Stream::Output, n * 1_000_000, format!("{n}\n").as_bytes());
    }
    log.finish(9_000_000);
    let cases: [(Option<u64>, i64, &[&str]); 4] = [
        (Some(2), 0, &["8", "9"]),
        (None, 8, &["8", "9"]),
        (Some(0), 0, &[]),
        (Some(9), 9, &["9"]),
    ];
    for (tail, since_ms, expected) in cases {
        let lines = ask(
            folder.path(),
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
async fn following_ends_with_the_task_and_crosses_files() {
    let folder = tempfile::tempdir().expect("folder");
    let mut log = writer(folder.path());
    log.append(Stream::Output, 1, b"first\n");
    let asked = LogRequest {
        follow: true,
        ..LogRequest::default()
    };
    let meanwhile = || {
        // Just past one file, so that the reader must ask for the next.
        for _ in 0..5 {
            log.append(Stream::Output, 2, &[vec![b'x'; 30_000], b"\n".to_vec()].concat());
        }
        log.append(Stream::Output, 3, b"last");
        log.finish(4);
    };
    let lines = ask_and(folder.path(), asked, meanwhile).await;
    assert!(
        folder.path().join("previous").exists(),
        "the log went on in a second file"
    );
    let texts = text(&lines);
    assert_eq!(
        (texts.len(), texts[0].as_str(), texts[6].as_str()),
        (7, "first", "last")
    );
}

#[test]
fn a_log_that_went_round_unread_shows_the_gap() {
    let folder = tempfile::tempdir().expect("folder");
    let mut log = writer(folder.path());
    log.append(Stream::Output, 1, b"first\n");
    let mut reader = LogReader::default();
    reader.open(open(folder.path())).expect("open");
    assert_eq!(text(&reader.read().expect("read").1), ["first"]);
    let round = |log: &mut LogWriter| {
        for _ in 0..5 {
            log.append(Stream::Output, 2, &[vec![b'x'; 30_000], b"\n".to_vec()].concat());
        }
    };
    round(&mut log);
    while !reader.files.is_empty() {
        reader.read().expect("read"); // to the end of the first file
    }
    (0..4).for_each(|_| round(&mut log));
    reader.open(open(folder.path())).expect("open");
    let lines = text(&reader.read().expect("read").1);
    assert!(
        lines[0].contains("were overwritten"),
        "{:?}",
        &lines[0][..40.min(lines[0].len())]
    );
}

#[test]
fn a_long_line_stays_whole_and_one_without_end_is_cut() {
    let mut lines = Lines::default();
    let record = vec![b'x'; MAX_RECORD_BYTES];
    for _ in 0..limits::LOG_LINE_BYTES / MAX_RECORD_BYTES {
        lines.add(0, false, &record);
    }
    lines.add(0, false, b"\n");
    let whole = lines.take();
    assert_eq!(whole.len(), 1);
    assert_eq!(whole[0].text.len(), limits::LOG_LINE_BYTES);

    for _ in 0..3 * limits::LOG_LINE_BYTES / MAX_RECORD_BYTES {
        lines.add(0, false, &record);
    }
    assert_eq!(lines.take().len(), 2);
}

#[test]
fn what_is_no_log_is_refused() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("current");
    std::fs::write(&path, [0; 64]).expect("write");
    let opened = LogReader::default().open(vec![File::open(&path).expect("open")]);
    assert!(matches!(opened, Err(LogError::Damaged(_))));
}

#[test]
fn parts_fit_a_message_and_lose_nothing() {
    let line = |n: usize| LogLine {
        task_id: Vec::new(),
        at: 0,
        stderr: false,
        text: vec![b'x'; n],
    };
    let lines: Vec<_> = (0..40).map(|n| line(n * 1000)).collect();
    let mut left = VecDeque::from(lines.clone());
    let parts = std::iter::from_fn(|| (!left.is_empty()).then(|| part(&mut left)));
    let all: Vec<_> = parts.collect();
    assert!(all.len() > 1);
    assert!(
        all.iter()
            .all(|part| part.iter().map(|l| l.text.len()).sum::<usize>() <= limits::CHUNK_BYTES)
    );
    assert_eq!(all.concat(), lines);
}
