//! The runs of services that run at set times.
//!
//! Past runs are derived from the tasks, so a new leader needs no extra state and no run starts twice.

use bulkhead_proto::cron::CronSchedule;
use bulkhead_proto::wire::{self, Overlap, Schedule};

use super::task;
use crate::wall_clock::{created_at, is_ahead};

/// The period after a scheduled cron time in which a new replica still starts the run for that time. A replica is new if
/// it has never had a task, as in a new or scaled-up service.
const START_WINDOW_MS: i64 = 60_000;
/// The increasing time spans in which to search backward for the latest run of a cron schedule: a minute, an
/// hour, a day, a month, and four years (for February 29).
const WINDOWS_MS: [i64; 5] = [60_000, 3_600_000, 86_400_000, 32 * 86_400_000, 1_462 * 86_400_000];

/// Returns the latest scheduled time at or before `now_ms`.
fn latest(cron_schedule: &CronSchedule, now_ms: i64) -> Option<i64> {
    let in_window = |after| cron_schedule.next(after).filter(|at| *at <= now_ms);
    let window = WINDOWS_MS
        .iter()
        .find(|window| in_window(now_ms - *window).is_some())?;
    // Binary search: the next run is monotonic in the start time, and the window may contain a run for every
    // minute of four years.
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

/// The runs that are due for a service with a cron schedule, and the time of its next run.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DueCronRuns {
    /// The time of the latest scheduled run that should have started.
    run_at: Option<i64>,
    /// Spec version and time of a manually requested run.
    manual_run: Option<(u64, i64)>,
    overlap: Overlap,
    now_ms: i64,
    /// Time of the next run.
    pub(super) next_at: Option<i64>,
}

impl DueCronRuns {
    pub(super) fn of(schedule: &Schedule, service: &wire::Service, now_ms: i64) -> Self {
        let cron_schedule = CronSchedule::parse(&schedule.cron).ok(); // validated when the spec was accepted
        let in_time = |at: &i64| {
            let deadline = i64::try_from(schedule.deadline_ms).unwrap_or(i64::MAX);
            deadline == 0 || now_ms - at <= deadline
        };
        let run_at = cron_schedule
            .as_ref()
            .and_then(|cron_schedule| latest(cron_schedule, now_ms));
        // The time at which the schedule was set is part of the spec, so the leader cannot correct it.
        let since = match &service.meta {
            Some(meta) if is_ahead(schedule.since, now_ms) => meta.updated_at,
            _ => schedule.since,
        };
        let run_at = run_at.filter(|at| in_time(at) && *at >= since);
        Self {
            run_at,
            manual_run: requested_run(service),
            overlap: schedule.overlap(),
            now_ms,
            next_at: cron_schedule.and_then(|cron_schedule| cron_schedule.next(now_ms)),
        }
    }

    /// Returns whether a replica of a cron service should start a run now, given the replica's latest task.
    pub(super) fn should_start(&self, latest_task: Option<&wire::Task>) -> bool {
        if let Some((number, at)) = self.manual_run {
            let is_recent = self.now_ms - at < START_WINDOW_MS;
            match latest_task {
                None if is_recent => return true,
                Some(latest_task) if latest_task.spec_version != number => {
                    return task::is_over(latest_task) || self.overlap == Overlap::Replace;
                }
                _ => {}
            }
        }
        let Some(run_at) = self.run_at else { return false };
        let Some((latest_task, meta)) =
            latest_task.and_then(|latest_task| Some((latest_task, latest_task.meta.as_ref()?)))
        else {
            return self.now_ms - run_at < START_WINDOW_MS;
        };
        let has_started = created_at(meta, self.now_ms) >= run_at;
        let may_start = match self.overlap {
            Overlap::Unspecified => task::is_over(latest_task) && meta.updated_at <= run_at,
            Overlap::Wait => task::is_over(latest_task),
            Overlap::Replace => true,
        };
        !has_started && may_start
    }
}

/// Returns the spec version and the time of a cron job run that a user requested by restarting the
/// service. The spec version is included because comparing it with a task's version shows whether the run has
/// happened, more reliably than timestamps do.
fn requested_run(service: &wire::Service) -> Option<(u64, i64)> {
    let forced = |version: &wire::ServiceVersion| version.spec.as_ref().map_or(0, |spec| spec.force_update);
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
    fn cron_schedule_is_evaluated_in_its_time_zone() {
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
            // 02:30 does not exist on March 29.
            (
                "30 2 * * * Europe/Berlin",
                "2026-03-28T12:00:00Z",
                "2026-03-28T01:30:00Z",
                "2026-03-30T00:30:00Z",
            ),
            // 02:30 occurs twice on October 25.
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
            let cron_schedule = CronSchedule::parse(cron).expect(cron);
            let actual = (latest(&cron_schedule, at(now)), cron_schedule.next(at(now)));
            assert_eq!(
                actual,
                (Some(at(latest_at)), Some(at(next_at))),
                "{cron} at {now}"
            );
        }
        assert!(
            CronSchedule::parse("0 3 * *").is_err()
                && CronSchedule::parse("61 3 * * *").is_err()
                && CronSchedule::parse("0 3 * * * Mars/Base").is_err()
        );
    }

    #[test]
    fn cron_service_starts_once_per_scheduled_time_and_respects_its_overlap_policy() {
        let due = |overlap| DueCronRuns {
            run_at: Some(100_000),
            manual_run: None,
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
        let completed = task(10_000, 20_000, TaskState::Complete);
        let late = task(10_000, 105_000, TaskState::Complete);
        let running = task(10_000, 20_000, TaskState::Running);
        let already_started = task(100_500, 101_000, TaskState::Complete);
        for (overlap, expected) in [
            (Overlap::Unspecified, [true, false, false, false]),
            (Overlap::Wait, [true, true, false, false]),
            (Overlap::Replace, [true, true, true, false]),
        ] {
            let starts = [&completed, &late, &running, &already_started]
                .map(|latest_task| due(overlap).should_start(Some(latest_task)));
            assert_eq!(starts, expected, "{overlap:?}");
        }
        let manual = DueCronRuns {
            manual_run: Some((2, 0)),
            run_at: None,
            ..due(Overlap::Unspecified)
        };
        let newer = wire::Task {
            spec_version: 2,
            ..already_started.clone()
        };
        let starts = [&completed, &running, &newer].map(|latest_task| manual.should_start(Some(latest_task)));
        assert_eq!(
            starts,
            [true, false, false],
            "a manual run starts once, regardless of the clocks"
        );
        assert!(!manual.should_start(None), "a replica added much later");
        assert!(due(Overlap::Wait).should_start(None));
        let long_ago = DueCronRuns {
            now_ms: 900_000,
            ..due(Overlap::Wait)
        };
        assert!(!long_ago.should_start(None) && long_ago.should_start(Some(&completed)));
    }

    #[test]
    fn schedule_continues_after_a_clock_that_was_years_ahead_is_corrected() {
        let future = at("2030-01-01T00:00:00Z");
        let meta = Some(Meta {
            created_at: future,
            updated_at: at("2026-05-01T12:00:00Z"),
            ..Default::default()
        });
        let schedule = Schedule {
            cron: "0 3 * * *".into(),
            since: future,
            ..Default::default()
        };
        let task = wire::Task {
            node_id: vec![1; 16],
            meta: meta.clone(),
            status: Some(TaskStatus {
                state: TaskState::Complete.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let service = wire::Service {
            meta,
            ..Default::default()
        };
        let starts = |now| DueCronRuns::of(&schedule, &service, at(now)).should_start(Some(&task));
        assert!(!starts("2026-05-02T02:59:00Z") && starts("2026-05-02T03:00:00Z"));
    }
}
