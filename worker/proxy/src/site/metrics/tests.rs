use super::*;
use bulkhead_proto::wire::{Published, Sites, TaskEndpoint};

const FAST: Duration = Duration::from_millis(5);

fn task(number: u8) -> TaskId {
    TaskId::from_bytes([number; 16])
}

/// Returns a configuration with a route for each pair of host and service, and with these tasks of the service `web`.
fn config(routes: &[(&str, &str)], tasks: &[u8]) -> ProxyConfig {
    let site = |(host, service): &(&str, &str)| Site {
        host: (*host).into(),
        routes: vec![SiteRoute {
            path: "/api".into(),
            service: (*service).into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let endpoint = |number: &u8| TaskEndpoint {
        task_id: task(*number).to_wire(),
        ..Default::default()
    };
    let sites = Sites {
        sites: routes.iter().map(site).collect(),
        services: vec![SiteService {
            name: "web".into(),
            tasks: tasks.iter().map(endpoint).collect(),
            ..Default::default()
        }],
        ..Default::default()
    };
    ProxyConfig {
        published: Some(Published {
            sites: Some(sites),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn scraped(metrics: &SiteMetrics) -> String {
    let mut scrape = Scrape::default();
    metrics.collect(&mut scrape, 0);
    scrape.encode()
}

/// Returns the age, the requests and the errors of each sample of a task.
fn samples(metrics: &SiteMetrics, number: u8) -> Vec<(u32, u32, u32)> {
    let report = metrics.report(&SiteQuery {
        task_ids: vec![task(number).to_wire()],
        ..Default::default()
    });
    let samples = report.tasks.into_iter().flat_map(|task| task.samples);
    samples
        .map(|sample| (sample.seconds_ago, sample.requests, sample.errors))
        .collect()
}

#[test]
fn series_exist_only_for_configured_routes_and_registered_status_codes() {
    let metrics = SiteMetrics::default();
    metrics.update(&config(&[("a.test", "web")], &[]));
    for (host, path, code, latency) in [
        ("a.test", "/api", 200, FAST),
        ("a.test", "/api", 299, FAST * 2),
        ("a.test", "/api", 502, Duration::from_secs(60)),
        ("a.test", "/other", 200, FAST),
        ("other.test", "/api", 200, FAST),
    ] {
        metrics.record_request(host, path, StatusCode::from_u16(code).expect("a status"), latency);
    }
    metrics.update(&config(&[("a.test", "web"), ("other.test", "web")], &[1]));
    let text = scraped(&metrics).replace('"', "");
    for line in [
        "requests_total{route=a.test/api,service=web,code=200} 2\n",
        "requests_total{route=a.test/api,service=web,code=502} 1\n",
        "bucket{route=a.test/api,le=0.005} 1\n",
        "bucket{route=a.test/api,le=0.025} 2\n",
        "bucket{route=a.test/api,le=+Inf} 3\n",
    ] {
        assert!(text.contains(line), "{line} is not in {text}");
    }
    assert!(!text.contains("other"), "{text}");
    metrics.update(&config(&[("a.test", "next_owner")], &[]));
    assert!(!scraped(&metrics).contains("a.test"));
}

#[test]
fn thousand_routes_fit_in_a_scrape_and_more_do_not_displace_another_stack() {
    for (count, is_complete) in [(1_000, true), (5_000, false)] {
        let hosts = Vec::from_iter((0..count).map(|number| format!("shop-{number}.example.com")));
        let mut routes = Vec::from_iter(hosts.iter().map(|host| (&**host, "shop_web")));
        routes.push(("www.blog.example.com", "blog_web"));
        let metrics = SiteMetrics::default();
        metrics.update(&config(&routes, &[]));
        for (host, _) in routes {
            for status in [
                StatusCode::OK,
                StatusCode::FOUND,
                StatusCode::NOT_FOUND,
                StatusCode::BAD_GATEWAY,
            ] {
                metrics.record_request(host, "/api", status, FAST);
            }
        }
        let text = scraped(&metrics);
        assert!(text.len() <= exposition::MAX_PROXY_METRICS_BYTES);
        assert_eq!(text.contains("bulkhead_routes_omitted 0\n"), is_complete);
        assert!(text.contains("blog_web"));
    }
}

#[tokio::test(start_paused = true)]
async fn failures_before_the_first_response_and_unknown_methods_are_not_errors_of_a_task() {
    let metrics = SiteMetrics::default();
    metrics.update(&config(&[], &[1]));
    metrics.record_attempt(task(1), None);
    assert_eq!(samples(&metrics, 1), [(0, 1, 1)]);
    for status in [
        Some(StatusCode::NOT_IMPLEMENTED),
        Some(StatusCode::SERVICE_UNAVAILABLE),
        None,
    ] {
        metrics.record_attempt(task(1), status);
    }
    assert_eq!(samples(&metrics, 1), [(0, 3, 2)]);
}

#[tokio::test(start_paused = true)]
async fn latest_samples_of_the_latest_stopped_tasks_are_kept_until_their_service_has_no_route() {
    let metrics = SiteMetrics::default();
    for number in 1..=100 {
        metrics.update(&config(&[], &[0, number]));
        metrics.record_attempt(task(0), Some(StatusCode::OK));
        metrics.record_attempt(task(number), Some(StatusCode::OK));
        tokio::time::advance(Duration::from_secs(10)).await;
    }
    assert_eq!(samples(&metrics, 0).len(), MAX_RESPONSE_SAMPLES);
    assert_eq!(samples(&metrics, 99), [(20, 1, 0)]);
    assert_eq!(lock(&metrics.tasks).len(), 2 + MAX_STOPPED_TASKS);
    metrics.update(&ProxyConfig::default());
    assert!(lock(&metrics.tasks).is_empty());
}

#[test]
fn reference_page_lists_the_route_metrics() {
    let mut scrape = Scrape::default();
    SiteMetrics::default().collect(&mut scrape, 0);
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
    scrape
        .check_reference(page, "routes")
        .expect("the page is up to date");
}
