//! The provider's loop. It lists the machines, reports them and executes orders concurrently, when the ledger says so.

use std::convert::Infallible;
use std::time::Duration;

use bulkhead_proto::wire::{SyncMachinesRequest, SyncMachinesResponse};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::executor::OrderExecutor;
use super::ledger::MachineLedger;
use crate::host::managers::ServedManagers;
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
        ServedManagers::load(&executor.directory)?,
    );
    info!(cluster = %executor.credential.cluster_id(), "the provider has started");
    tokio::select! {
        never = Box::pin(run(executor, connection, ledger, managers)) => match never {},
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
    mut managers: ServedManagers,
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
            exchanges.push(exchange(connection, ledger.report()).map(move |exchanged| (now, exchanged)));
        }
        for machine in ledger.start_stopped_managers(managers.machines.as_deref().unwrap_or_default(), now) {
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
                // The index in the next report tells the managers that their epoch is stored.
                let response = response
                    .and_then(|response| managers.accept(&executor.directory, &response).map(|()| response));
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
async fn exchange(
    mut connection: ApiConnection,
    mut report: SyncMachinesRequest,
) -> (ApiConnection, Result<SyncMachinesResponse, ClientError>) {
    report.request_id = text::new_id().to_vec();
    let response = match follow_managers(&mut connection) {
        Ok(()) => Box::pin(connection.change("machines", report, Control::sync_machines)).await,
        Err(error) => Err(error),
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
