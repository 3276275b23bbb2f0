//! The schedules of services that run at set times. A schedule is written as in crontab(5), followed by a
//! time zone: `0 3 * * * Europe/Berlin`.
//!
//! Which runs there were follows from the tasks: nothing is remembered that a new leader could miss, and no run begins twice. When the clocks
//! change, a time that there is not that day is passed over, and one that comes twice is one run.

use bulkhead_proto::wire::{self, Overlap, Schedule};
use cronexpr::{Crontab, FallbackTimezoneOption, MakeTimestamp, ParseOptions};

use super::task;

/// A slot without any task, new or of a service that was scaled, begins with the next run, and not with one that began longer ago.
const JUST_MS: i64 = 60_000;
/// Back from now, where the latest time is looked for: in a minute, an hour, a day, a month, and in four years for a 29 February.
const WINDOWS_MS: [i64; 5] = [60_000, 3_600_000, 86_400_000, 32 * 86_400_000, 1_462 * 86_400_000];

/// Times, and whether they are of every hour: those come again when clocks are set back, and others do not.
#[derive(Debug)]
pub(crate) struct Times {
    crontab: Crontab,
    of_each_hour: bool,
}

/// Reads the times. Without a zone they are those of UTC.
pub(crate) fn parse(text: &str) -> Result<Times, String> {
    let mut options = ParseOptions::default();
    options.fallback_timezone_option = FallbackTimezoneOption::UTC;
    let crontab = cronexpr::parse_crontab_with(text, options).map_err(|error| error.to_string())?;
    let hour = text.split_whitespace().nth(1);
    Ok(Times {
        crontab,
        of_each_hour: hour.is_some_and(|hour| hour.starts_with('*')),
    })
}

/// The first time after this one, in milliseconds since 1970.
pub(crate) fn next(times: &Times, after_ms: i64) -> Option<i64> {
    let after = MakeTimestamp::from_millisecond(after_ms).ok()?;
    let found = times.crontab.find_next(after).ok()?;
    let at_ms = found.timestamp().as_millisecond();
    let by_clock = found.time_zone().to_ambiguous_zoned(found.datetime());
    let was_before = by_clock
        .earlier()
        .is_ok_and(|first| first.timestamp() < found.timestamp());
    match was_before && !times.of_each_hour {
        true => next(times, at_ms),
        false => Some(at_ms),
    }
}

/// The last time until now.
fn latest(times: &Times, now_ms: i64) -> Option<i64> {
    let in_window = |after| next(times, after).filter(|at| *at <= now_ms);
    let window = WINDOWS_MS
        .iter()
        .find(|window| in_window(now_ms - *window).is_some())?;
    // The later one looks from, the later the time that is found: there may be as many as minutes in four years.
    let (mut before, mut after) = (now_ms - window, now_ms);
    while after - before > 1 {
        let middle = before + (after - before) / 2;
        match in_window(middle) {
            Some(_) => before = middle,
            None => after = middle,
        }
    }
    in_window(before)
}

/// What the schedule of a service asks for now.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Due {
    /// The newest run that should have begun.
    run_at: Option<i64>,
    /// Somebody asked for a run besides, with the spec of this number and at this time.
    asked: Option<(u64, i64)>,
    overlap: Overlap,
    now_ms: i64,
    /// When the next one begins.
    pub(super) next_at: Option<i64>,
}

impl Due {
    pub(super) fn of(schedule: &Schedule, service: &wire::Service, now_ms: i64) -> Self {
        let times = parse(&schedule.cron).ok(); // it was checked when it was accepted
        let in_time = |at: &i64| {
            let deadline = i64::try_from(schedule.deadline_ms).unwrap_or(i64::MAX);
            deadline == 0 || now_ms - at <= deadline
        };
        let run_at = times.as_ref().and_then(|times| latest(times, now_ms));
        let run_at = run_at.filter(|at| in_time(at) && *at >= schedule.since);
        Self {
            run_at,
            asked: asked(service),
            overlap: schedule.overlap(),
            now_ms,
            next_at: times.and_then(|times| next(&times, now_ms)),
        }
    }

    /// Whether a slot begins with a run now, as the newest of its tasks is, if there is one.
    pub(super) fn begins(&self, head: Option<&wire::Task>) -> bool {
        if let Some((number, at)) = self.asked {
            let is_just = self.now_ms - at < JUST_MS;
            match head {
                None if is_just => return true,
                Some(head) if head.spec_version != number => {
                    return task::is_over(head) || self.overlap == Overlap::Replace;
                }
                _ => {}
            }
        }
        let Some(run_at) = self.run_at else { return false };
        let Some((head, meta)) = head.and_then(|head| Some((head, head.meta.as_ref()?))) else {
            return self.now_ms - run_at < JUST_MS;
        };
        let is_done = meta.created_at >= run_at;
        let is_free = match self.overlap {
            Overlap::Unspecified => task::is_over(head) && meta.updated_at <= run_at,
            Overlap::Wait => task::is_over(head),
            Overlap::Replace => true,
        };
        !is_done && is_free
    }
}

/// The spec with which somebody asked for a run besides, and when: a restart of such a service is one. Each task has the number of its spec, which
/// tells better than clocks whether there was that run.
fn asked(service: &wire::Service) -> Option<(u64, i64)> {
    let forced = |it: &wire::ServiceVersion| it.spec.as_ref().map_or(0, |spec| spec.forced);
    match &service.versions[..] {
        [.., before, newest] if forced(before) < forced(newest) => Some((newest.number, newest.created_at)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Meta, TaskState, TaskStatus};

    use super::*;

    fn at(text: &str) -> i64 {
        text.parse::<jiff::Timestamp>().expect("a time").as_millisecond()
    }

    #[test]
    fn times_follow_the_clocks_of_their_zone() {
        for (cron, now, latest_at, next_at) in [
            (
                "0 3 * * *",
                "2026-05-01T12:00:00Z",
                "2026-05-01T03:00:00Z",
                "2026-05-02T03:00:00Z",
            ),
            (
                "* * * * *",
                "2026-05-01T12:00:30Z",
                "2026-05-01T12:00:00Z",
                "2026-05-01T12:01:00Z",
            ),
            (
                "0 0 29 2 *",
                "2026-05-01T12:00:00Z",
                "2024-02-29T00:00:00Z",
                "2028-02-29T00:00:00Z",
            ),
            (
                "* * * 1 *",
                "2026-05-01T12:00:00Z",
                "2026-01-31T23:59:00Z",
                "2027-01-01T00:00:00Z",
            ),
            (
                "0 3 * * * Europe/Berlin",
                "2026-01-05T12:00:00Z",
                "2026-01-05T02:00:00Z",
                "2026-01-06T02:00:00Z",
            ),
            // On 29 March there is no half past two.
            (
                "30 2 * * * Europe/Berlin",
                "2026-03-28T12:00:00Z",
                "2026-03-28T01:30:00Z",
                "2026-03-30T00:30:00Z",
            ),
            // On 25 October there are two.
            (
                "30 2 * * * Europe/Berlin",
                "2026-10-25T00:45:00Z",
                "2026-10-25T00:30:00Z",
                "2026-10-26T01:30:00Z",
            ),
            (
                "30 * * * * Europe/Berlin",
                "2026-10-25T00:45:00Z",
                "2026-10-25T00:30:00Z",
                "2026-10-25T01:30:00Z",
            ),
        ] {
            let times = parse(cron).expect(cron);
            let said = (latest(&times, at(now)), next(&times, at(now)));
            assert_eq!(said, (Some(at(latest_at)), Some(at(next_at))), "{cron} at {now}");
        }
        assert!(
            parse("0 3 * *").is_err()
                && parse("61 3 * * *").is_err()
                && parse("0 3 * * * Mars/Base").is_err()
        );
    }

    #[test]
    fn a_run_begins_once_and_beside_another_as_it_is_said() {
        let due = |overlap| Due {
            run_at: Some(100_000),
            asked: None,
            overlap,
            now_ms: 110_000,
            next_at: None,
        };
        let task = |created_at, updated_at, state: TaskState| wire::Task {
            node_id: vec![1; 16],
            meta: Some(Meta {
                created_at,
                updated_at,
                ..Default::default()
            }),
            status: Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let ended = task(10_000, 20_000, TaskState::Complete);
        let late = task(10_000, 105_000, TaskState::Complete);
        let runs = task(10_000, 20_000, TaskState::Running);
        let begun = task(100_500, 101_000, TaskState::Complete);
        for (overlap, expected) in [
            (Overlap::Unspecified, [true, false, false, false]),
            (Overlap::Wait, [true, true, false, false]),
            (Overlap::Replace, [true, true, true, false]),
        ] {
            let begins = [&ended, &late, &runs, &begun].map(|head| due(overlap).begins(Some(head)));
            assert_eq!(begins, expected, "{overlap:?}");
        }
        let asked = Due {
            asked: Some((2, 0)),
            run_at: None,
            ..due(Overlap::Unspecified)
        };
        let newer = wire::Task {
            spec_version: 2,
            ..begun.clone()
        };
        let begins = [&ended, &runs, &newer].map(|head| asked.begins(Some(head)));
        assert_eq!(
            begins,
            [true, false, false],
            "one that was asked for is one, whatever the clocks say"
        );
        assert!(!asked.begins(None), "a replica that is new much later");
        assert!(due(Overlap::Wait).begins(None));
        let long_ago = Due {
            now_ms: 900_000,
            ..due(Overlap::Wait)
        };
        assert!(!long_ago.begins(None) && long_ago.begins(Some(&ended)));
    }
}
