//! The routes of the HTTPS ingress with their requests, and the certificates of their sites.

use bulkhead_proto::route_stats::{LATENCY_BOUNDS_MS, MAX_HOSTS_PER_REQUEST};
use bulkhead_proto::wire::{
    GetRouteStatsRequest, GetRouteStatsResponse, RouteStats, SiteIssuer, SiteRoute, SiteState, SiteStatus,
};
use maud::{Markup, html};

use super::traffic::format_rate;
use super::{Page, links};
use crate::context::PageContext;
use crate::query::Traffic;
use crate::route::Route;
use crate::ui::{self, Column, Tone};

type RouteTraffic = Traffic<GetRouteStatsResponse>;
type ListedRoute<'a> = (&'a SiteStatus, &'a SiteRoute);

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let service = cx.parameter("service");
    let description = match service {
        "" => "The HTTPS routes, with the requests that their current nodes have counted.".to_owned(),
        service => format!("The HTTPS routes to the service {service}."),
    };
    let actions = html! { @if !service.is_empty() { a.button href=(Route::Ingress) { "Show all routes" } } };
    let body = html! {
        (ui::page_header(&[], "Ingress", html! {}, &description, actions))
        (ui::fetched(&cx.sites(), |sites| content(cx, sites, service)))
    };
    Page {
        title: "Ingress".into(),
        body,
    }
}

fn content(cx: &PageContext<'_>, sites: &[SiteStatus], service: &str) -> Markup {
    let all = sites
        .iter()
        .flat_map(|site| site.routes.iter().map(move |route| (site, route)));
    let mut routes = Vec::from_iter(all.filter(|(_, route)| service.is_empty() || route.service == service));
    if routes.is_empty() {
        let command = "bulkhead service update --ingress-add HOST:PORT SERVICE";
        return ui::empty(
            "No routes",
            "A route gives a service a host name with a certificate.",
            Some(command),
        );
    }
    routes.retain(|(site, route)| ui::matches(cx.link, &[&site.host, &route.path, &route.service]));
    let (shown, pagination) = ui::paginate(cx.link, &routes, MAX_HOSTS_PER_REQUEST);
    let mut sites = Vec::from_iter(shown.iter().map(|(site, _)| *site));
    sites.dedup_by(|next, previous| next.host == previous.host);
    let request = GetRouteStatsRequest {
        hosts: sites.iter().map(|site| site.host.clone()).collect(),
        service: service.to_owned(),
    };
    let table = ui::fetched(&cx.route_stats(request), |traffic| requests(cx, shown, traffic));
    html! {
        (ui::card_with("Routes", ui::filter(cx.link, "Host, path or service"), html! { (table) (pagination) }))
        @if !sites.is_empty() { (ui::card("Certificates", certificates(cx, &sites))) }
    }
}

fn requests(cx: &PageContext<'_>, routes: &[ListedRoute<'_>], traffic: &RouteTraffic) -> Markup {
    let columns = [
        Column::Text("Route"),
        Column::Text("Service"),
        Column::Number("Rate"),
        Column::Number("Requests"),
        Column::Text("Status codes"),
        Column::Number("Mean latency"),
        Column::Number("99th percentile"),
    ];
    let row = |listed: &ListedRoute<'_>| {
        let ((site, route), stats) = (listed, stats_of(listed, &traffic.latest.response));
        let mean_micros = stats.total_latency_micros.checked_div(stats.requests());
        let mean = mean_micros.map(|micros| format!("{:.1} ms", micros as f64 / 1_000.0));
        [
            ui::text(&format!("{}{}", site.host, route.path)),
            html! { (links::service(cx.cluster, &route.service)) span.muted { ":" (route.port) } },
            html! { @if let Some(rate) = per_second(listed, traffic) { (format_rate(rate)) } @else { span.muted { "measuring" } } },
            html! { (ui::number(stats.requests())) },
            statuses(&stats),
            html! { (mean.unwrap_or_default()) },
            html! { (percentile_99(&stats.latency_buckets).unwrap_or_default()) },
        ]
    };
    html! { (ui::table(columns, routes.iter().map(row))) (ui::missing_sources(&traffic.latest.response.missing)) }
}

fn stats_of((site, route): &ListedRoute<'_>, response: &GetRouteStatsResponse) -> RouteStats {
    let found = response
        .routes
        .iter()
        .find(|stats| stats.host == site.host && stats.path == route.path);
    found.cloned().unwrap_or_default()
}

/// Returns the requests per second, unless a counter has restarted or a node is missing from only one of the samples.
fn per_second(route: &ListedRoute<'_>, traffic: &RouteTraffic) -> Option<f64> {
    let (latest, previous) = (&traffic.latest, traffic.previous.as_ref()?);
    let [after, before] = [latest, previous].map(|sample| stats_of(route, &sample.response).requests());
    let is_comparable =
        latest.at > previous.at && latest.response.missing.len() == previous.response.missing.len();
    let added = after.checked_sub(before).filter(|_| is_comparable)?;
    Some(added as f64 * 1_000.0 / (latest.at - previous.at) as f64)
}

fn statuses(stats: &RouteStats) -> Markup {
    let badges = stats.statuses.iter().map(|status| {
        let tone = match status.code {
            500.. => Tone::Bad,
            400.. => Tone::Neutral,
            _ => Tone::Good,
        };
        ui::badge(tone, &format!("{}: {}", status.code, ui::number(status.count)))
    });
    html! { span.tags { @for badge in badges { (badge) } } }
}

/// Names the bucket of the 99th percentile. The buckets are too wide to interpolate.
fn percentile_99(buckets: &[u64]) -> Option<String> {
    let from = |first: usize| buckets.iter().skip(first).copied().fold(0, u64::saturating_add);
    let total = Some(from(0)).filter(|total| *total > 0)?;
    Some(
        match (1..)
            .zip(LATENCY_BOUNDS_MS)
            .find(|(slower, _)| from(*slower) <= total / 100)
        {
            Some((_, bound)) => format!("≤ {} ms", ui::number(bound)),
            None => format!("> {} ms", ui::number(*LATENCY_BOUNDS_MS.last()?)),
        },
    )
}

fn certificates(cx: &PageContext<'_>, sites: &[&SiteStatus]) -> Markup {
    let [host, state, issuer, expires, next] =
        ["Host", "State", "Issuer", "Expires", "Next order"].map(Column::Text);
    let row = |site: &&SiteStatus| {
        let state = match site.state() {
            SiteState::Unspecified => ui::badge(Tone::Neutral, "Unknown"),
            SiteState::Pending => ui::badge(Tone::Active, "Pending"),
            SiteState::Valid => ui::badge(Tone::Good, "Valid"),
            SiteState::Failing if site.expires_at > cx.now => ui::badge(Tone::Warning, "Not renewed"),
            SiteState::Failing => ui::badge(Tone::Bad, "Failing"),
            SiteState::Expired => ui::badge(Tone::Bad, "Expired"),
        };
        let issuer = match site.issuer() {
            SiteIssuer::Unspecified | SiteIssuer::Acme => site.source.clone(),
            SiteIssuer::Local => "Local CA".to_owned(),
            SiteIssuer::Secret => format!("Secret {}", site.source),
        };
        let next_at = if site.next_attempt_at == 0 {
            site.renews_at
        } else {
            site.next_attempt_at
        };
        let problem = html! {
            @if let Some(failure) = &site.failure { (ui::sentence(&failure.message)) " " }
            @if !site.hint.is_empty() { (ui::advice(&site.hint)) }
        };
        [
            ui::text(&site.host),
            state,
            ui::text(&issuer),
            ui::time(site.expires_at, cx.now),
            ui::time(next_at, cx.now),
            problem,
        ]
    };
    ui::table(
        [host, state, issuer, expires, next, Column::Prose("Problem")],
        sites.iter().map(row),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_is_the_first_bound_that_at_most_one_request_in_a_hundred_exceeds() {
        for (buckets, expected) in [
            (&[][..], None),
            (&[99, 0, 1], Some("≤ 5 ms")),
            (&[98, 0, 2], Some("≤ 100 ms")),
            (&[0, 0, 0, 0, 0, 0, 1], Some("> 10,000 ms")),
        ] {
            assert_eq!(percentile_99(buckets).as_deref(), expected);
        }
    }
}
