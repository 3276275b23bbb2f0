//! Horizontal bars: the use of a resource, and the progress of a change.

use maud::{Markup, html};

use super::state::Tone;
use super::text::number;

/// The share of a limit, in percent, from which a meter warns.
const WARNING_PERCENT: f64 = 90.0;

/// Returns `part` as a percentage of `whole`, at most 100.
fn percent(part: u64, whole: u64) -> f64 {
    (part as f64 * 100.0 / whole.max(1) as f64).min(100.0)
}

/// Renders the use of a resource as a bar below `label`. A `limit` of 0 means that there is none, and gives no bar.
pub(crate) fn meter(label: &str, used: u64, limit: u64) -> Markup {
    let share = percent(used, limit);
    let tone = if share < WARNING_PERCENT {
        Tone::Active
    } else {
        Tone::Warning
    };
    html! {
        .meter.(tone.class()) {
            span { span { (label) } @if limit > 0 { span.muted { (format!("{share:.0}%")) } } }
            @if limit > 0 {
                svg.bar aria-hidden="true" { rect width=(format!("{share:.1}%")) height="100%" {} }
            }
        }
    }
}

/// Renders a bar with a legend. Each part has a tone, an amount and a label. What the parts leave of `total` stays empty.
pub(crate) fn progress(parts: &[(Tone, u64, &str)], total: u64) -> Markup {
    let parts = || parts.iter().filter(|(_, amount, _)| *amount > 0);
    let total = total.max(parts().map(|(_, amount, _)| amount).sum());
    let starts = parts().scan(0, |end, (_, amount, _)| {
        Some(std::mem::replace(end, *end + amount))
    });
    let share = |amount| format!("{:.2}%", percent(amount, total));
    html! {
        .progress {
            svg.bar aria-hidden="true" {
                @for (&(tone, amount, _), start) in parts().zip(starts) {
                    rect.(tone.class()) x=(share(start)) y="-2" width=(share(amount)) height="12" {}
                }
            }
            ul.legend {
                @for &(tone, amount, label) in parts() {
                    li { (super::status(tone, &format!("{} {label}", number(amount)))) }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meter_stops_at_its_limit_and_has_no_bar_without_one() {
        assert!(meter("CPU", u64::MAX, 10).0.contains(r#"width="100.0%""#));
        assert!(!meter("CPU", 5, 0).0.contains("<svg"));
    }

    #[test]
    fn each_part_of_a_progress_bar_starts_where_the_previous_one_ends() {
        let markup = progress(
            &[
                (Tone::Good, 1, "new"),
                (Tone::Bad, 0, "failed"),
                (Tone::Active, 2, "old"),
            ],
            4,
        )
        .0;
        assert!(markup.contains(r#"x="25.00%" y="-2" width="50.00%""#), "{markup}");
        assert!(!markup.contains("failed"));
    }
}
