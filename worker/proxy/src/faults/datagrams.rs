//! A client's UDP flow, to which faults apply. A cut and a reset both drop its datagrams.

use super::{MAX_DELAYED, TrafficEffect, TrafficFaults};
use crate::stats::ServiceGraphEdge;
use crate::udp::DatagramEndpoint;
use bulkhead_platform::net::limiter::{ConnectionPermit, MemoryReservation};
use bytes::Bytes;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// A client's UDP flow.
#[derive(Debug)]
pub(crate) struct FaultableDatagrams<'a, C> {
    inner: C,
    faults: &'a TrafficFaults,
    /// `None` for an external client.
    edge: Option<ServiceGraphEdge>,
    permit: &'a Arc<ConnectionPermit>,
    delayed: VecDeque<(Instant, Bytes, MemoryReservation)>,
}

impl<'a, C> FaultableDatagrams<'a, C> {
    pub(crate) fn new(
        inner: C,
        faults: &'a TrafficFaults,
        edge: Option<ServiceGraphEdge>,
        permit: &'a Arc<ConnectionPermit>,
    ) -> Self {
        Self {
            inner,
            faults,
            edge,
            permit,
            delayed: VecDeque::new(),
        }
    }

    fn effect(&self) -> Option<TrafficEffect> {
        self.faults.effect(self.edge.as_ref()?)
    }
}

impl<C: DatagramEndpoint> DatagramEndpoint for FaultableDatagrams<'_, C> {
    async fn recv_datagram(&mut self) -> io::Result<Bytes> {
        loop {
            let next_due = self.delayed.front().map(|(due, ..)| *due);
            let datagram = match next_due {
                None => self.inner.recv_datagram().await?,
                Some(due) if due <= Instant::now() => {
                    return Ok(self.delayed.pop_front().expect("the queue has a datagram").1);
                }
                Some(due) => match timeout_at(due, self.inner.recv_datagram()).await {
                    Ok(received) => received?,
                    Err(_elapsed) => continue,
                },
            };
            let effect = self.effect();
            match effect {
                None => return Ok(datagram),
                Some(TrafficEffect::Delay(delay)) if self.delayed.len() < MAX_DELAYED => {
                    let memory = self.permit.reserve_buffer(datagram.len());
                    self.delayed.push_back((Instant::now() + delay, datagram, memory));
                }
                Some(TrafficEffect::Delay(_) | TrafficEffect::Cut(_) | TrafficEffect::Reset) => {}
            }
        }
    }

    async fn send_datagram(&mut self, datagram: Bytes) -> io::Result<()> {
        let effect = self.effect();
        match effect {
            None | Some(TrafficEffect::Delay(_)) => self.inner.send_datagram(datagram).await,
            Some(TrafficEffect::Cut(_) | TrafficEffect::Reset) => Ok(()),
        }
    }
}
