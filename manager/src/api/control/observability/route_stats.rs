//! Reports the requests of routes: queries the nodes that end TLS for their sites, and sums their counters.

use std::collections::BTreeMap;

use bulkhead_proto::NodeId;
use bulkhead_proto::route_stats::MAX_HOSTS_PER_REQUEST;
use bulkhead_proto::wire::{GetRouteStatsRequest, GetRouteStatsResponse, RouteStats, Service, SiteQuery};
use bulkhead_raft::state::State;
use futures::StreamExt as _;
use tonic::Status;

use crate::api::control::object::find_if_named;
use crate::api::control::{ControlService, check};
use crate::queries::node_name;
use crate::sites;
use crate::workers::site_reports;

/// The counters of routes, by host name and path.
type RouteTotals = BTreeMap<(String, String), RouteStats>;

impl ControlService {
    /// Returns the counters of the selected routes that exist in the caller's `view`.
    pub(crate) async fn read_route_stats(
        &self,
        view: &State,
        request: &GetRouteStatsRequest,
    ) -> Result<GetRouteStatsResponse, Status> {
        let mut totals = select_routes(view, request)?;
        let mut missing = Vec::new();
        let mut reports = site_reports::ask(&self.context, plan_queries(view, &request.hosts));
        while let Some((node, report)) = reports.next().await {
            match report {
                Ok(report) => {
                    for route in report.routes {
                        let key = (route.host.clone(), route.path.clone());
                        totals.entry(key).and_modify(|total| total.add(&route));
                    }
                }
                Err(reason) => missing.push(format!(
                    "node {}: {reason:.200}",
                    node_name(view, node.as_bytes())
                )),
            }
        }
        let routes = totals
            .into_values()
            .filter(|route| route.requests() > 0)
            .collect();
        Ok(GetRouteStatsResponse {
            index: view.index(),
            routes,
            missing,
        })
    }
}

/// Returns empty counters for the routes that the request selects.
fn select_routes(view: &State, request: &GetRouteStatsRequest) -> Result<RouteTotals, Status> {
    if request.hosts.len() > MAX_HOSTS_PER_REQUEST {
        return Err(check::invalid(
            "hosts",
            &format!("select at most {MAX_HOSTS_PER_REQUEST} host names"),
        ));
    }
    let only = find_if_named::<Service>(view, &request.service)?;
    let sites = sites::effective(view);
    let routes = request
        .hosts
        .iter()
        .filter_map(|host| sites.get(host.as_str()))
        .flat_map(|site| &site.routes);
    let mut totals = RouteTotals::new();
    for selected in routes.filter(|route| only.is_none_or(|only| only.id == route.service.id)) {
        let (host, path) = (selected.route.host.clone(), selected.route.path.clone());
        let total = totals.entry((host.clone(), path.clone())).or_default();
        (total.host, total.path) = (host, path);
    }
    Ok(totals)
}

fn plan_queries(view: &State, hosts: &[String]) -> Vec<(NodeId, SiteQuery)> {
    let mut sites = site_reports::reporting_nodes(view);
    let mut queries = BTreeMap::<NodeId, SiteQuery>::new();
    for host in hosts {
        for node in sites.remove(host.as_str()).unwrap_or_default() {
            queries.entry(node).or_default().hosts.push(host.clone());
        }
    }
    queries.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::IngressRoute;

    use super::*;
    use crate::api::control::testing::{service, state, viewer_of};

    #[test]
    fn viewer_of_a_stack_gets_only_the_counters_of_its_routes() {
        let state = state([(1, "shop"), (2, "blog")].map(|(id, stack)| {
            service(id, &format!("{stack}_web"), 1, |spec| {
                spec.stack = stack.into();
                spec.ingress = vec![IngressRoute {
                    host: format!("{stack}.test"),
                    ..Default::default()
                }];
            })
        }));
        let request = GetRouteStatsRequest {
            hosts: vec!["shop.test".into(), "blog.test".into()],
            service: String::new(),
        };
        let hosts_of = |stack| {
            let routes = select_routes(&viewer_of(stack, &state), &request).expect("a valid request");
            Vec::from_iter(routes.into_values().map(|route| route.host))
        };
        assert_eq!(hosts_of("shop"), ["shop.test"]);
        assert_eq!(hosts_of(""), ["blog.test", "shop.test"]);
    }
}
