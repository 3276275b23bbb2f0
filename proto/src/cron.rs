//! The schedules of services that run at set times. A schedule is written as in crontab(5), followed by a
//! time zone: `0 3 * * * Europe/Berlin`.
//!
//! On daylight saving changes, a skipped time has no run, and a repeated time has one run.

use cronexpr::{Crontab, FallbackTimezoneOption, MakeTimestamp, ParseOptions};

/// A parsed cron expression. When clocks are set back, an hourly schedule runs again in the repeated hour.
/// Other schedules do not run twice.
#[derive(Debug)]
pub struct CronSchedule {
    crontab: Crontab,
    is_hourly: bool,
}

/// A cron expression is malformed, or names an unknown time zone.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct CronError(cronexpr::Error);

impl CronSchedule {
    /// Parses a cron expression. The time zone defaults to UTC.
    ///
    /// # Errors
    /// The error points to the invalid part.
    pub fn parse(text: &str) -> Result<Self, CronError> {
        let mut options = ParseOptions::default();
        options.fallback_timezone_option = FallbackTimezoneOption::UTC;
        let crontab = cronexpr::parse_crontab_with(text, options).map_err(CronError)?;
        let hour = text.split_whitespace().nth(1);
        Ok(Self {
            crontab,
            is_hourly: hour.is_some_and(|hour| hour.starts_with('*')),
        })
    }

    /// Returns the first scheduled time after `after_ms`, in Unix milliseconds.
    pub fn next(&self, after_ms: i64) -> Option<i64> {
        let after = MakeTimestamp::from_millisecond(after_ms).ok()?;
        let found = self.crontab.find_next(after).ok()?;
        let at_ms = found.timestamp().as_millisecond();
        let wall_time = found.time_zone().to_ambiguous_zoned(found.datetime());
        let is_repeated_time = wall_time
            .earlier()
            .is_ok_and(|first| first.timestamp() < found.timestamp());
        if is_repeated_time && !self.is_hourly {
            self.next(at_ms)
        } else {
            Some(at_ms)
        }
    }
}
