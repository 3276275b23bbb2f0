//! The provider's loop. It lists the machines, reports them and executes orders concurrently, when the ledger says so.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use bulkhead_proto::wire::{GetClusterStatusRequest, SyncMachinesRequest, SyncMachinesResponse};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::executor::OrderExecutor;
use super::ledger::MachineLedger;
use crate::host::managers::ServedManagers;
use crate::host::state::ProviderDirectory;
use bulkhead_client::connection::follow_managers;
use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::{ClientError, Code, ResultExt as _};
use bulkhead_client::text;

/// The interval at which the loop asks the ledger what is due.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the provider pins the current trust metadata.
const PIN_INTERVAL: Duration = Duration::from_secs(60);

/// Serves until SIGTERM or SIGINT. The machines keep running.
pub(super) async fn serve(executor: &OrderExecutor) -> Result<(), ClientError> {
    let terminate = signal(SignalKind::terminate());
    let mut terminate = terminate.or_error(Code::Internal, "SIGTERM", "check the limit on open files")?;
    let connection = ApiConnection::with_credential(executor.credential.clone())?;
    let (ledger, managers) = (
        executor.recover_ledger()?,
        RefCell::new(ServedManagers::load(&executor.directory)?),
    );
    info!(cluster = %executor.credential.cluster_id(), "the provider has started");
    tokio::select! {
        never = Box::pin(run(executor, connection, ledger, &managers)) => match never {},
        never = keep_pin_current(executor) => match never {},
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    info!("the provider stops; its machines keep running");
    Ok(())
}

async fn run(
    executor: &OrderExecutor,
    connection: ApiConnection,
    mut ledger: MachineLedger,
    managers: &RefCell<ServedManagers>,
) -> Infallible {
    let started = Instant::now();
    let (mut listings, mut exchanges, mut operations) = (
        FuturesUnordered::new(),
        FuturesUnordered::new(),
        FuturesUnordered::new(),
    );
    let (mut idle_connection, mut report_at, mut last_error) = (Some(connection), Duration::ZERO, None);
    loop {
        let now = started.elapsed();
        if listings.is_empty() && ledger.is_listing_due(now) {
            listings.push(executor.list().map(move |listing| (now, listing)));
        }
        if let Some(connection) = idle_connection.take_if(|_| now >= report_at) {
            let exchanging = exchange(connection, ledger.report(), &executor.directory, managers);
            exchanges.push(exchanging.map(move |exchanged| (now, exchanged)));
        }
        let names = managers.borrow().machines.clone().unwrap_or_default();
        for machine in ledger.start_stopped_managers(&names, now) {
            operations.push(executor.start_manager(machine).boxed_local());
        }
        tokio::select! {
            () = sleep(TICK_INTERVAL) => {}
            Some(outcome) = operations.next() => ledger.finish(outcome, started.elapsed()),
            Some((began_at, listing)) = listings.next() => {
                let listing = listing
                    .map_err(|error| error.reason().to_owned())
                    .inspect_err(|error| warn!(%error, "could not list the machines"));
                ledger.record_listing(listing, began_at, started.elapsed());
            }
            Some((reported_at, (connection, response))) = exchanges.next() => {
                (idle_connection, report_at) = (Some(connection), started.elapsed() + SYNC_INTERVAL);
                log_exchange(executor, &mut last_error, response.as_ref().err());
                let Ok(response) = response else {
                    ledger.record_failed_report();
                    continue;
                };
                let epoch = response.epoch;
                for order in ledger.start_orders(response, reported_at, started.elapsed()) {
                    operations.push(executor.execute(order, epoch).boxed_local());
                }
            }
        }
    }
}

/// Sends a report, and returns the connection with the response.
///
/// Each attempt first stores the epoch of its manager, which takes a report as proof that earlier epochs are ignored.
async fn exchange(
    mut connection: ApiConnection,
    mut report: SyncMachinesRequest,
    directory: &ProviderDirectory,
    managers: &RefCell<ServedManagers>,
) -> (ApiConnection, Result<SyncMachinesResponse, ClientError>) {
    report.request_id = text::new_id().to_vec();
    if let Err(error) = follow_managers(&mut connection) {
        return (connection, Err(error));
    }
    let attempt = async |control: &mut Control, report: SyncMachinesRequest| {
        let status = control.get_cluster_status(GetClusterStatusRequest {}).await?;
        let entered = managers.borrow_mut().enter(directory, status.get_ref().epoch);
        match entered {
            Ok(()) => control
                .sync_machines(report)
                .await
                .map(|response| response.map(Ok)),
            Err(error) => Ok(status.map(|_| Err(error))),
        }
    };
    let response = match Box::pin(connection.change("machines", report, attempt)).await {
        Ok(Ok(response)) => managers
            .borrow_mut()
            .accept(directory, &response)
            .map(|()| response),
        Ok(Err(error)) | Err(error) => Err(error),
    };
    (connection, response)
}

/// Logs the result of a report, unless the previous one had the same.
fn log_exchange(executor: &OrderExecutor, last_error: &mut Option<String>, error: Option<&ClientError>) {
    let error = error.map(ClientError::one_line);
    match &error {
        _ if error == *last_error => {}
        Some(error) => warn!(%error, "could not report the machines"),
        None => info!("the provider reports its machines again"),
    }
    *last_error = error;
    for warning in executor.credential.take_warnings() {
        warn!("{warning}");
    }
}

async fn keep_pin_current(executor: &OrderExecutor) -> Infallible {
    loop {
        if let Err(error) = executor.update_pin().await {
            warn!(error = %error.one_line(), "could not update the pinned trust metadata");
        }
        sleep(PIN_INTERVAL).await;
    }
}
