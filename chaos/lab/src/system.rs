//! What the kernel says about processes, in `/proc`.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// Ticks of `/proc/PID/stat`: always hundredths of a second for user space.
pub const TICK: Duration = Duration::from_millis(10);

/// Processor time of a process (`proc_pid_stat(5)`, fields 14 and 15), and with it that of its ended children (16, 17).
#[derive(Debug, Clone, Copy)]
pub struct Stat {
    parent: u32,
    /// Ticks since the machine started (field 22).
    started: u64,
    pub own: Duration,
    pub children: Duration,
}

/// Reads it; `None` if the process is gone.
pub fn stat(pid: u32) -> Option<Stat> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    parse_stat(&text)
}

fn parse_stat(text: &str) -> Option<Stat> {
    let after_name = text.rsplit_once(')')?.1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at)?.parse::<u32>().ok().map(|ticks| TICK * ticks);
    Some(Stat {
        parent: fields.get(1)?.parse().ok()?,
        started: fields.get(19)?.parse().ok()?,
        own: ticks(11)? + ticks(12)?,
        children: ticks(13)? + ticks(14)?,
    })
}

/// When a process started, in ticks since the machine did: with its number this names it for good.
pub fn started(pid: u32) -> Option<u64> {
    stat(pid).map(|it| it.started)
}

/// Processes below one, itself first.
pub fn tree(root: u32) -> Vec<u32> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for pid in processes() {
        if let Some(stat) = stat(pid) {
            children.entry(stat.parent).or_default().push(pid);
        }
    }
    let mut found = vec![root];
    let mut at = 0;
    while let Some(pid) = found.get(at) {
        found.extend(children.remove(pid).unwrap_or_default());
        at += 1;
    }
    found
}

/// Every process there is.
pub fn processes() -> Vec<u32> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_brackets_and_blanks_hides_no_field() {
        let text = "42 (a) b (c)) S 7 1 1 0 -1 0 0 0 0 0 11 22 33 44 20 0 1 0 100";
        let stat = parse_stat(text).expect("whole");
        assert_eq!((stat.parent, stat.started), (7, 100));
        assert_eq!(stat.own, Duration::from_millis(330));
        assert_eq!(stat.children, Duration::from_millis(770));
        assert!(parse_stat("42 (a) S 7").is_none());
    }
}
