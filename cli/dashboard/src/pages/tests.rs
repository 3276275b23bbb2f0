//! Renders every page of a large cluster whose texts are hostile.

use std::cell::RefCell;

use bulkhead_proto::describe;
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::{
    CertificateFailure, Condition, GetRouteStatsResponse, GetTrafficStatsResponse, GetUsageResponse, Label,
    LogLine, Node, NodeStatus, RoleBinding, Service, Severity, SiteRoute, SiteStatus, Task, TaskState,
    TrafficStats, Usage, UserRole,
};

use super::*;
use crate::Descriptions;
use crate::context::Answers;
use crate::health::fixtures::{NOW, condition, conditions, id, node, service, snapshot, task};
use crate::model::Snapshot;
use crate::query::{Answer, Logs, Query, Traffic, TrafficSample};
use crate::route::Link;

const HOSTILE: &str = "<script>\u{202e}\" style=\"";
const VARIABLE_VALUE: &str = "hunter2";
/// A page is sent again with each change, so its size must not grow with the cluster.
const MAX_PAGE_BYTES: usize = 300_000;

const DESCRIPTIONS: Descriptions = Descriptions {
    event_detail: |_| String::new(),
    audit_actor: |_| String::new(),
    audit_detail: |_| String::new(),
    granted_resource: |_| String::new(),
    group_state: |_, _| "",
    instance_phase: |_| "",
};

/// Returns a cluster with this many workers, and as many services of 30 replicas each.
fn cluster(size: u32) -> Snapshot {
    let labels = vec![Label {
        key: "note".into(),
        value: HOSTILE.into(),
    }];
    let nodes = (0..size).map(|number| Node {
        id: id(&format!("w{number}")),
        name: format!("w{number}"),
        labels: labels.clone(),
        status_reason: HOSTILE.into(),
        ..node(if number == 0 {
            NodeStatus::NotReady
        } else {
            NodeStatus::Ready
        })
    });
    let services = Vec::from_iter((0..size).map(|number| {
        let mut service = service(&format!("shop_{number}"), 30);
        let spec = service.versions[0].spec.as_mut().expect("it has a spec");
        (spec.stack, spec.image_name, spec.labels) = ("shop".into(), HOSTILE.into(), labels.clone());
        spec.environment = vec![format!("PASSWORD={VARIABLE_VALUE}")];
        service
    }));
    let replica = |number: u32, service: &Service, slot: u32| {
        let mut task = task(
            service,
            slot,
            1,
            if slot == 1 {
                TaskState::Failed
            } else {
                TaskState::Running
            },
        );
        task.status.as_mut().expect("it has a status").message = HOSTILE.into();
        Task {
            node_id: id(&format!("w{}", (number + slot) % size)),
            ..task
        }
    };
    let tasks = (0..)
        .zip(&services)
        .flat_map(|(number, service)| (1..=30).map(move |slot| replica(number, service, slot)));
    let mut cluster = snapshot(nodes, services.clone(), tasks);
    cluster.connection = Connection::Live;
    let hostile = |severity, number| Condition {
        code: HOSTILE.into(),
        summary: HOSTILE.into(),
        cause: HOSTILE.into(),
        command: HOSTILE.into(),
        ..condition(&format!("shop_{number}"), severity)
    };
    let severities = [Severity::Critical, Severity::Notice, Severity::Advice].into_iter();
    cluster.conditions =
        conditions(severities.flat_map(|severity| (0..size).map(move |number| hostile(severity, number))));
    cluster
}

fn answer(query: &Query) -> Option<Answer> {
    let missing = vec![HOSTILE.to_owned()];
    let stats = (0..1_000).map(|number| TrafficStats {
        source: format!("shop_{}", number % 90),
        destination: if number == 0 {
            HOSTILE.into()
        } else {
            format!("shop_{}", number % 97)
        },
        request: HOSTILE.into(),
        denied: number % 2,
        ..Default::default()
    });
    Some(match query {
        Query::Usage(_) => {
            let history = (0..240)
                .map(|step| Usage {
                    at: step * 15_000,
                    ..Default::default()
                })
                .collect();
            Answer::Usage(GetUsageResponse {
                history,
                missing,
                ..Default::default()
            })
        }
        Query::Traffic(_) => {
            let response = GetTrafficStatsResponse {
                stats: stats.collect(),
                missing,
                ..Default::default()
            };
            Answer::Traffic(Traffic {
                latest: TrafficSample { at: NOW, response },
                previous: None,
            })
        }
        Query::Sites => {
            let site = SiteStatus {
                host: HOSTILE.into(),
                routes: vec![SiteRoute {
                    path: HOSTILE.into(),
                    ..Default::default()
                }],
                failure: Some(CertificateFailure {
                    message: HOSTILE.into(),
                    ..Default::default()
                }),
                hint: HOSTILE.into(),
                ..Default::default()
            };
            Answer::Sites(vec![site; 1_000])
        }
        Query::RouteStats(_) => Answer::RouteStats(Traffic::new(
            GetRouteStatsResponse {
                missing,
                ..Default::default()
            },
            NOW,
        )),
        Query::Logs(_) => {
            let line = LogLine {
                text: HOSTILE.into(),
                ..Default::default()
            };
            Answer::Logs(Logs {
                lines: [(1, line)].into(),
                missing,
            })
        }
        _ => return None,
    })
}

/// Renders a page, answers its queries, and renders it again.
fn render_answered(cluster: &Snapshot, link: &Link) -> String {
    let render_with = |answers: &Answers| {
        let cx = PageContext {
            cluster,
            link,
            now: NOW,
            cluster_name: "test",
            describe: DESCRIPTIONS,
            answers,
            asked: RefCell::default(),
        };
        let page = render(
            &cx,
            &confirm::Form {
                csrf_token: "",
                failure: None,
            },
        );
        (page.body.0, cx.asked.into_inner())
    };
    let (_, asked) = render_with(&Answers::new());
    render_with(
        &asked
            .into_iter()
            .filter_map(|query| Some((query.clone(), Ok(answer(&query)?))))
            .collect(),
    )
    .0
}

fn service_page(view: &str) -> Link {
    Route::Service("shop_0".into()).with("view", view)
}

#[test]
fn pages_of_a_large_cluster_are_bounded_escape_hostile_text_and_show_no_variable_values() {
    let cluster = cluster(1_000);
    let failed = task(&service("shop_0", 1), 1, 1, TaskState::Failed);
    let routes = [
        Route::Overview,
        Route::Topology,
        Route::Nodes,
        Route::Node("w0".into()),
        Route::Stacks,
        Route::Stack("shop".into()),
        Route::Services,
        Route::Tasks,
        Route::Task(describe::id(&failed.id)),
        Route::Traffic,
        Route::Ingress,
        Route::Security,
        Route::Exposure("w0".into()),
        Route::Machines,
    ];
    for link in routes
        .map(Link::from)
        .into_iter()
        .chain(["", "logs", "versions"].map(service_page))
    {
        let page = render_answered(&cluster, &link);
        assert!(!page.contains("Not found"), "{link}");
        assert!(page.len() < MAX_PAGE_BYTES, "{link} has {} bytes", page.len());
        for forbidden in ["<script", "style=\"", "\u{202e}", VARIABLE_VALUE] {
            assert!(!page.contains(forbidden), "{link} contains {forbidden:?}");
        }
    }
    assert!(render_answered(&cluster, &service_page("")).contains("PASSWORD"));
}

#[test]
fn viewer_is_offered_neither_actions_nor_logs() {
    let mut cluster = cluster(2);
    let shown = |cluster: &Snapshot| {
        let has = |link: Link, text: &str| render_answered(cluster, &link).contains(text);
        [
            has(service_page(""), "actions/"),
            has(Route::Node("w1".into()).into(), "actions/"),
            has(service_page("logs"), "log-line"),
        ]
    };
    assert_eq!(shown(&cluster), [true; 3]);
    cluster.access = UserAccess::new("vera", &[RoleBinding::new(UserRole::Viewer, "")]);
    assert_eq!(shown(&cluster), [false; 3]);
}

#[test]
fn condition_with_an_unknown_code_is_shown_in_the_overview_and_with_its_service() {
    let mut cluster = cluster(2);
    cluster.conditions = conditions([condition("shop_0", Severity::Warning)]);
    for link in [Route::Overview.into(), service_page("")] {
        let page = render_answered(&cluster, &link);
        for text in [
            "FromALaterRelease",
            "service shop_0 is haunted",
            "it makes noises",
            "bulkhead service logs shop_0",
        ] {
            assert!(page.contains(text), "{link} lacks {text}");
        }
    }
}
