//! Keeps the snapshot up to date: lists the objects once, and then watches for changes.
//!
//! After a failover, the watch resumes on another manager. The snapshot is dropped when the managers deny the user, and
//! loaded again when the user's roles change.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_proto::Code;
use bulkhead_proto::object::KINDS;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{
    ClusterStatus, GetClusterStatusRequest, GetCurrentUserRequest, GetHealthRequest, Kind, ListRequest,
    WatchRequest, WatchResponse,
};
use tokio::time::{Instant, sleep};
use tonic::Streaming;

use crate::fetch::pace::{self, TICK};
use crate::fetch::with_deadline;
use crate::health::Conditions;
use crate::model::{Connection, Snapshot};
use crate::problem::Problem;
use crate::store::Store;
use crate::{Cluster, Control};

const RECONNECT_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(2),
};
/// Delay between attempts with a credential that the managers deny, because they audit each attempt.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Minimum lifetime of a connection before it is replaced to renew the credential. This limits the attempts if the
/// renewal fails.
const MIN_CONNECTION_AGE: Duration = Duration::from_secs(5);
/// The kinds that another stack can stop sharing with the user. The watch does not report that.
const SHARED_KINDS: [Kind; 6] = [
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
    Kind::Network,
    Kind::Image,
    Kind::Registry,
];
/// Interval at which the objects of [`SHARED_KINDS`] are listed for a user who may read only some stacks.
const SHARING_CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The position of the snapshot in the cluster's history.
#[derive(Debug, Clone, Copy)]
struct Cursor {
    /// The index at which the listing started. Older events are history, and do not change the objects.
    listed: u64,
    /// The index up to which all events have been received. `None` until the first watch has started.
    watched: Option<u64>,
}

/// Follows the cluster for as long as the future is polled.
pub(crate) async fn run(store: &Store, cluster: &impl Cluster) -> Infallible {
    let mut cursor = None;
    let mut backoff = RECONNECT_BACKOFF.start();
    loop {
        let Err(problem) = Box::pin(follow(store, cluster, &mut cursor)).await else {
            continue;
        };
        let previous = store.data().snapshot.connection.clone();
        // An expired certificate is renewed by the next connection.
        let is_denied = problem.is_denial() && problem.code != Code::CertificateTime;
        cursor.take_if(|_| is_denied || problem.code == Code::Compacted);
        store.change(|data| {
            data.control = None;
            if is_denied {
                data.reset(Snapshot::default());
            }
            data.snapshot.connection = match previous {
                _ if is_denied => Connection::Denied(problem),
                Connection::Stale { since, .. } => Connection::Stale { since, problem },
                Connection::Loading | Connection::Live | Connection::Denied(_) => Connection::Stale {
                    since: store.now(),
                    problem,
                },
            };
        });
        match previous {
            Connection::Denied(_) if is_denied => sleep(DENIED_RETRY_DELAY).await,
            Connection::Live => {
                backoff.reset();
                sleep(backoff.next_delay()).await;
            }
            Connection::Loading | Connection::Stale { .. } | Connection::Denied(_) => {
                sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Follows the cluster through one manager. Returns `Ok` if a new connection is needed although nothing has failed.
async fn follow(store: &Store, cluster: &impl Cluster, cursor: &mut Option<Cursor>) -> Result<(), Problem> {
    let mut control = Box::pin(cluster.connection().connect_to_any()).await?;
    let (status, access) = fetch_status(store, &mut control).await?;
    let kinds = readable_kinds(&access);
    cursor.take_if(|_| !continues(&store.data().snapshot, &status, &access));
    let cursor = match cursor {
        Some(cursor) => cursor,
        None => {
            let listed = status.index;
            let mut snapshot = Snapshot::default();
            for kind in &kinds {
                list(&mut control, *kind, |object| snapshot.put(object)).await?;
            }
            store.change(|data| data.reset(snapshot));
            cursor.insert(Cursor {
                listed,
                watched: None,
            })
        }
    };
    let conditions = fetch_conditions(&mut control, &status).await?;
    store.change(|data| {
        data.snapshot.conditions = conditions;
        data.snapshot.set_status(status);
        data.snapshot.access = access;
    });
    let request = WatchRequest {
        after: cursor.watched.unwrap_or_default(),
        oldest: cursor.watched.is_none(),
        kinds: kinds.iter().map(|kind| (*kind).into()).collect(),
    };
    // A user with a role such as `auditor` may watch nothing.
    let changes = match kinds[..] {
        [] => None,
        _ => Some(with_deadline(control.watch(request)).await?),
    };
    store.change(|data| {
        data.control = Some(control.clone());
        data.snapshot.connection = Connection::Live;
    });
    tokio::select! {
        problem = apply_changes(store, changes, cursor) => Err(problem),
        result = poll_status(store, cluster, control) => result,
    }
}

/// Returns the kinds of objects that the user may list and watch.
fn readable_kinds(access: &UserAccess) -> Vec<Kind> {
    let kinds = KINDS.iter().map(|about| about.kind);
    kinds
        .filter(|kind| kind.read_permission().check(access).is_ok())
        .collect()
}

/// Returns whether a watch can continue `snapshot`. It cannot after a restore, or after the user's roles have changed.
fn continues(snapshot: &Snapshot, status: &ClusterStatus, access: &UserAccess) -> bool {
    let known = &snapshot.status;
    (&known.cluster_id, known.epoch, &snapshot.access) == (&status.cluster_id, status.epoch, access)
}

/// Returns the cluster's status and the user's roles. Fails if the manager has no quorum, and stores its status then.
async fn fetch_status(store: &Store, control: &mut Control) -> Result<(ClusterStatus, UserAccess), Problem> {
    let status = with_deadline(control.get_cluster_status(GetClusterStatusRequest {})).await?;
    if status.stale {
        let conditions = fetch_conditions(control, &status).await?;
        store.change(|data| {
            data.snapshot.conditions = conditions;
            // `continues` must still detect that the objects are from another cluster or epoch.
            let known = &mut data.snapshot.status;
            (known.stale, known.members, known.failure_tolerance) = (true, status.members, 0);
        });
        let hint =
            "start the other managers, or restore the network between them; running tasks are not affected";
        return Err(Problem::new(Code::NoQuorum, "the managers have no quorum", hint));
    }
    let user = with_deadline(control.get_current_user(GetCurrentUserRequest {})).await?;
    Ok((status, UserAccess::new(&user.name, &user.bindings)))
}

/// Returns the conditions that the manager reports. `status` must be from the same manager.
async fn fetch_conditions(control: &mut Control, status: &ClusterStatus) -> Result<Conditions, Problem> {
    let health = match status.reports_health {
        true => Some(with_deadline(control.get_health(GetHealthRequest {})).await?),
        false => None,
    };
    Ok(Conditions::new(health))
}

/// Passes every object of one kind to `each`, and returns the index at which the listing started.
async fn list(control: &mut Control, kind: Kind, mut each: impl FnMut(Any)) -> Result<u64, Problem> {
    let mut request = ListRequest {
        all: true,
        ..ListRequest::of(kind)
    };
    let mut first_index = None;
    loop {
        let page = with_deadline(control.list_objects(request.clone())).await?;
        let index = *first_index.get_or_insert(page.index);
        let objects = page.objects.into_iter().filter_map(|item| item.object?.object);
        objects.for_each(&mut each);
        if page.next.is_empty() {
            return Ok(index);
        }
        request.after = page.next;
    }
}

/// Applies the events of a watch until it fails.
async fn apply_changes(
    store: &Store,
    changes: Option<Streaming<WatchResponse>>,
    cursor: &mut Cursor,
) -> Problem {
    let Some(mut changes) = changes else {
        return pending().await;
    };
    loop {
        let response = match changes.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Problem::new(Code::Unreachable, "the manager has stopped", ""),
            Err(status) => return status.into(),
        };
        // The first response has the index at which the retained history starts.
        if cursor.watched.is_none() && response.index > cursor.listed {
            let message = "the cluster changes faster than the dashboard can list its objects";
            return Problem::new(Code::Compacted, message, "");
        }
        cursor.watched = Some(response.index);
        store.change(|data| {
            data.snapshot.index = data.snapshot.index.max(response.index);
            for event in response.events {
                data.snapshot.record(&event, store.describe.event_detail);
                if event.index > cursor.listed {
                    data.snapshot.apply(event);
                }
            }
        });
    }
}

/// Refreshes what a watch does not report: the leader, the conditions, the user's roles and the credential. Returns `Ok` when a new
/// connection is needed.
async fn poll_status(store: &Store, cluster: &impl Cluster, mut control: Control) -> Result<(), Problem> {
    let connected_at = Instant::now();
    let (mut polled_at, mut evaluated_at, mut sharing_checked_at) =
        (connected_at, connected_at, connected_at);
    loop {
        sleep(TICK).await;
        let (interval, is_viewed) = {
            let data = store.data();
            (
                pace::status_interval(&data.snapshot, data.is_viewed()),
                data.is_viewed(),
            )
        };
        if polled_at.elapsed() < interval {
            continue;
        }
        let (status, access) = fetch_status(store, &mut control).await?;
        polled_at = Instant::now();
        let is_renewal_due = cluster
            .connection()
            .credential()
            .is_some_and(|credential| credential.review(&status))
            && connected_at.elapsed() > MIN_CONNECTION_AGE;
        if is_renewal_due || !continues(&store.data().snapshot, &status, &access) {
            return Ok(());
        }
        let scan_interval = pace::scan_interval(&store.data().snapshot);
        if evaluated_at.elapsed() >= scan_interval {
            let conditions = fetch_conditions(&mut control, &status).await?;
            evaluated_at = Instant::now();
            if store.data().snapshot.conditions != conditions {
                store.change(|data| data.snapshot.conditions = conditions);
            }
        }
        if store.data().snapshot.status != status {
            store.change(|data| data.snapshot.set_status(status));
        }
        let reads_some_stacks =
            access.allows_anywhere(Permission::Read) && !access.allows(Permission::Read, "");
        if is_viewed && reads_some_stacks && sharing_checked_at.elapsed() > SHARING_CHECK_INTERVAL {
            drop_unshared(store, &mut control).await?;
            sharing_checked_at = Instant::now();
        }
    }
}

/// Removes the objects that another stack no longer shares with the user.
async fn drop_unshared(store: &Store, control: &mut Control) -> Result<(), Problem> {
    for kind in SHARED_KINDS {
        let mut visible = BTreeSet::new();
        let index = list(control, kind, |object| visible.extend(object.key())).await?;
        store.change(|data| data.snapshot.retain(kind, &visible, index));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{RoleBinding, UserRole};

    use super::*;

    fn user(role: UserRole, stack: &str) -> UserAccess {
        UserAccess::new("ana", &[RoleBinding::new(role, stack)])
    }

    #[test]
    fn mirror_requests_only_the_kinds_that_the_user_may_read() {
        assert_eq!(readable_kinds(&user(UserRole::Admin, "")).len(), KINDS.len());
        assert_eq!(readable_kinds(&user(UserRole::Auditor, "")), []);
        let kinds = readable_kinds(&user(UserRole::Viewer, "shop"));
        assert!(kinds.contains(&Kind::Task));
        assert!(!kinds.contains(&Kind::User) && !kinds.contains(&Kind::Group));
    }

    #[test]
    fn snapshot_is_loaded_again_after_a_restore_or_a_change_of_roles() {
        let mut snapshot = Snapshot::default();
        snapshot.access = user(UserRole::Viewer, "shop");
        let status = |epoch, term| ClusterStatus {
            epoch,
            term,
            ..ClusterStatus::default()
        };
        assert!(continues(&snapshot, &status(0, 7), &snapshot.access));
        assert!(!continues(&snapshot, &status(1, 0), &snapshot.access));
        assert!(!continues(
            &snapshot,
            &status(0, 0),
            &user(UserRole::Viewer, "blog")
        ));
    }
}
