//! Builds a valid request for each RPC method that acts on a single stack.

use bulkhead_proto::Method;
use bulkhead_proto::method::RequiredPermission;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{self, Config, Kind, Network, Service, ServiceSpec, exec_input};
use bulkhead_raft::state::{IntoObject as _, StateObject as _, create, current_spec};
use tonic::transport::Channel;

use super::super::object::id_text;
use super::super::tests::try_push_image;
use super::fixture::{PUBLIC_IMAGE, TestRpcRequest, TwoStackTestCluster, new_id, site_host};

/// Returns a valid request for a method that acts on one stack, so that a "denied" or "not found" error can
/// only come from a missing permission. Returns `None` for any other method.
pub(super) async fn about_stack(
    cluster: &TwoStackTestCluster,
    channel: &Channel,
    method: Method,
    stack: &str,
) -> Option<TestRpcRequest> {
    let new_name = format!("{stack}_new-{:.12}", id_text(&new_id()));
    macro_rules! call {
        ($request:ident { $($field:ident: $value:expr),* }) => {
            TestRpcRequest::new(method, &message!($request { $($field: $value),* }))
        };
    }
    let existing = format!("{stack}_db");
    let state = cluster.manager.replica.state();
    let service = state.named::<Service>(&existing).expect("in the fixture");
    let new_spec = ServiceSpec {
        name: new_name.clone(),
        stack: stack.into(),
        image_name: PUBLIC_IMAGE.into(),
        ..Default::default()
    };
    Some(match method {
        Method::ControlListObjects => call!(ListRequest {
            kind: Kind::Service,
            selector: existing
        }),
        Method::ControlGetServiceProgress => call!(GetServiceProgressRequest { service: existing }),
        Method::ControlCheckRoutes => call!(CheckRoutesRequest { service: existing }),
        Method::ControlExplain => call!(ExplainRequest { service: existing }),
        Method::ControlGetExposure => call!(GetExposureRequest { secret: existing }),
        Method::ControlListSites => call!(ListSitesRequest {
            host: site_host(&existing)
        }),
        Method::ControlRetryCertificate => call!(RetryCertificateRequest {
            request_id: new_id(),
            host: site_host(&existing)
        }),
        Method::ControlGetTrafficStats => call!(GetTrafficStatsRequest { service: existing }),
        Method::ControlGetRouteStats => call!(GetRouteStatsRequest { service: existing }),
        Method::ControlGetUsage => call!(GetUsageRequest { service: existing }),
        Method::ControlLogs => call!(LogsRequest { service: existing }),
        Method::ControlExec => exec(existing, String::new()),
        Method::ControlRebalanceServices => call!(RebalanceServicesRequest {
            request_id: new_id(),
            service: existing
        }),
        Method::ControlCreateObject => {
            let network = Network {
                id: new_id(),
                name: new_name,
                stack: stack.into(),
                ..Default::default()
            };
            call!(CreateRequest {
                request_id: new_id(),
                object: network.into_object()
            })
        }
        Method::ControlRemoveObject => {
            let unused = Config {
                id: new_id(),
                name: new_name.clone(),
                stack: stack.into(),
                ..Default::default()
            };
            cluster.manager.commit(vec![create(unused)]).await;
            call!(RemoveRequest {
                request_id: new_id(),
                kind: Kind::Config,
                selector: new_name
            })
        }
        Method::ControlChangeTrust => call!(ChangeTrustRequest {
            request_id: new_id(),
            change_id: new_id(),
            files: [wire::ChangedTrustFile {
                role: bulkhead_trust::role::for_stack(stack),
                ..Default::default()
            }]
        }),
        Method::ControlShareObject => call!(ShareObjectRequest {
            request_id: new_id(),
            kind: Kind::Config,
            selector: existing,
            stack_add: ["third".to_owned()]
        }),
        Method::ControlCreateSecret => call!(CreateSecretRequest {
            request_id: new_id(),
            secret_id: new_id(),
            name: new_name,
            value: "value",
            stack: stack
        }),
        Method::ControlCreateConfig => call!(CreateConfigRequest {
            request_id: new_id(),
            config_id: new_id(),
            name: new_name,
            value: "value",
            stack: stack
        }),
        Method::ControlCreateVolume => call!(CreateVolumeRequest {
            request_id: new_id(),
            volume_id: new_id(),
            name: new_name,
            stack: stack
        }),
        Method::ControlReplaceVolume => call!(ReplaceVolumeRequest {
            request_id: new_id(),
            replacement_id: service.id()
        }),
        Method::ControlResizeVolume => call!(ResizeVolumeRequest {
            request_id: new_id(),
            selector: existing,
            size_bytes: 1_u64 << 30
        }),
        Method::ControlRunBackup => call!(RunBackupRequest {
            request_id: new_id(),
            job: existing
        }),
        Method::ControlMoveVolume => call!(MoveVolumeRequest {
            request_id: new_id(),
            selector: existing,
            node: "worker-1"
        }),
        Method::ControlCreateService => call!(CreateServiceRequest {
            request_id: new_id(),
            service_id: new_id(),
            spec: new_spec
        }),
        Method::ControlUpdateService => {
            let mut spec = current_spec(service).expect("a spec").clone();
            spec.replicas += 1;
            call!(UpdateServiceRequest {
                request_id: new_id(),
                selector: existing,
                spec: spec,
                version: service.version()
            })
        }
        Method::ControlDeployStack => call!(DeployStackRequest {
            request_id: new_id(),
            stack: stack,
            services: [new_spec]
        }),
        Method::ControlCreateImage => {
            // A user who may not push the blobs is denied before the request is read.
            let pushed = try_push_image(&mut ControlClient::new(channel.clone()), "app:1").await;
            let request = wire::CreateImageRequest {
                request_id: new_id(),
                image_id: new_id(),
                stack: stack.into(),
                ..pushed.unwrap_or_default()
            };
            TestRpcRequest::new(method, &request)
        }
        Method::ControlPullImage => call!(PullImageRequest {
            request_id: new_id(),
            image_id: new_id(),
            reference: "127.0.0.1:1/app:1",
            stack: stack
        }),
        // A blob belongs to no stack, and a watch and the trust metadata cover all stacks that the user may read.
        Method::ControlPushBlob | Method::ControlWatch | Method::ControlGetTrustMetadata => return None,
        _ => match method.permission() {
            RequiredPermission::None | RequiredPermission::InCluster(_) => return None,
            RequiredPermission::InStack(_)
            | RequiredPermission::ReadOrMetrics
            | RequiredPermission::ReadOrProvision => {
                panic!("add a request for {method:?}")
            }
        },
    })
}

/// Returns the call that runs a command in a task or on a volume.
pub(super) fn exec(task: String, volume: String) -> TestRpcRequest {
    let command = Some(wire::ExecCommand {
        command: vec!["true".into()],
        ..Default::default()
    });
    let message = Some(exec_input::Message::Start(wire::ExecStart {
        task,
        command,
        volume,
        ..Default::default()
    }));
    TestRpcRequest::new(Method::ControlExec, &wire::ExecInput { message })
}
