//! The list of services.

use bulkhead_proto::wire::{Service, UpdateState};
use maud::html;

use super::{Page, replicas};
use crate::context::PageContext;
use crate::health::ServiceHealth;
use crate::ui;

pub(super) const SERVICES_PER_PAGE: usize = 50;

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let matches =
        |health: &ServiceHealth<'_>| ui::matches(cx.link, &[&health.spec.name, &health.spec.image_name]);
    let is_updating = |health: &ServiceHealth<'_>| health.service.update_state() == UpdateState::Updating;
    let mut services = Vec::from_iter(ServiceHealth::all(cx.cluster).filter(matches));
    let states = [
        ("", "All", Some(services.len())),
        (
            "unhealthy",
            "Unhealthy",
            Some(services.iter().filter(|health| health.needs_attention()).count()),
        ),
        (
            "updating",
            "Updating",
            Some(services.iter().filter(|health| is_updating(health)).count()),
        ),
    ];
    match cx.parameter("state") {
        "unhealthy" => services.retain(ServiceHealth::needs_attention),
        "updating" => services.retain(is_updating),
        _ => {}
    }
    let (services, pagination) = ui::paginate(cx.link, &services, SERVICES_PER_PAGE);
    let body = html! {
        (ui::page_header(&[], "Services", html! {}, "What should run, and how much of it does.", html! {}))
        @if cx.cluster.all::<Service>().next().is_none() {
            (ui::empty("No services yet", "A service keeps a number of replicas of an image running.",
                Some("bulkhead service create --name NAME IMAGE")))
        } @else {
            .toolbar { (ui::choices(cx.link, "state", &states)) (ui::filter(cx.link, "Service or image")) }
            @if services.is_empty() {
                (ui::empty("No services match", "Change the filters to see more.", None))
            } @else {
                (replicas::service_table(cx, services))
                (pagination)
            }
        }
    };
    Page {
        title: "Services".into(),
        body,
    }
}
