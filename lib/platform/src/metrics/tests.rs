use super::*;
use crate::environment::{Clock as _, SystemClock};
use crate::hardening::DaemonKind;

const REFERENCE_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");

fn samples(scrape: &Scrape) -> Vec<String> {
    let text = scrape.encode();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.map(str::to_owned).collect()
}

fn process_scrape(daemon: DaemonKind) -> Scrape {
    let mut scrape = Scrape::default();
    scrape.process(daemon);
    scrape
}

#[test]
fn samples_with_the_same_labels_are_summed_and_absent_values_are_omitted() {
    let mut scrape = Scrape::default();
    scrape.gauges("tasks", "Tasks", ["state"], [(["b"], 1), (["a"], 2), (["b"], 4)]);
    scrape.counter("busy_seconds_total", "Time", Duration::from_millis(1_500));
    scrape.gauge("unknown", "Absent", None::<u64>);
    let expected = [
        r#"tasks{state="a"} 2"#,
        r#"tasks{state="b"} 5"#,
        "busy_seconds_total 1.5",
    ];
    assert_eq!(samples(&scrape), expected);
    assert!(scrape.encode().contains("# TYPE busy_seconds_total counter\n"));
    assert!(!scrape.encode().contains("unknown"));
}

#[test]
fn label_value_cannot_forge_a_sample() {
    let mut scrape = Scrape::default();
    scrape.gauges("tasks", "Tasks", ["service"], [(["a\"} 1\nup{x=\"\\"], 2)]);
    assert_eq!(samples(&scrape), [r#"tasks{service="a\"} 1\nup{x=\"\\"} 2"#]);
}

#[test]
fn process_metrics_describe_this_process_and_the_proxy_has_its_own_names() {
    let values = |daemon| -> BTreeMap<String, f64> {
        let parse = |line: &String| {
            let (name, value) = line.split_once(' ').expect("a sample");
            (name.to_owned(), value.parse().expect("a number"))
        };
        samples(&process_scrape(daemon)).iter().map(parse).collect()
    };
    let worker = values(DaemonKind::Worker);
    assert_eq!(worker.len(), 6, "{worker:?}");
    assert!(worker.values().all(|value| *value > 0.0), "{worker:?}");
    assert!(worker["process_resident_memory_bytes"] > 1e6);
    let age_seconds = SystemClock::start().wall_millis() as f64 / 1e3 - worker["process_start_time_seconds"];
    assert!((-2.0..86_400.0).contains(&age_seconds), "{age_seconds}");
    assert!(
        values(DaemonKind::Proxy)
            .keys()
            .all(|name| !worker.contains_key(name))
    );
}

#[test]
fn reference_page_lists_the_process_metrics() {
    let checked = process_scrape(DaemonKind::Manager).check_reference(REFERENCE_PAGE, "process");
    checked.expect("a current page");
}
