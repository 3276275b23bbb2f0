//! A volume on three workers, driven by the real transitions and the real planner.

use std::net::{Ipv4Addr, SocketAddr};

use bulkhead_proto::wire::{
    CopyLink, CopyOrder, CopyReport, CopyTransition, FormerCopy, Replication, ReplicationRequest,
    ReplicationState, Volume,
};

use super::drbd::Hosts;
use crate::leader::{self, Situation};
use crate::{LocalCopy, Reporter, Step, apply_report, is_restored, next_step, order_for};

pub(super) const IDS: [&[u8]; 3] = [&[0], &[1], &[2]];
pub(super) const CALM: Situation = Situation {
    is_primary_up: true,
    is_secondary_up: true,
    may_fail_over: true,
    wants_handover: false,
};

/// Something that happens atomically. A number is the index of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// The node receives its order. Until then, it acts on a stale one.
    Learn(usize),
    /// The node stops receiving its orders at once, until `Learn`.
    Lag(usize),
    /// The node takes a step, or a manager applies its report.
    Act(usize),
    /// The node's request stays in the network until `Deliver`.
    Delay(usize),
    Deliver,
    Handshake(usize),
    FinishSync(usize),
    /// The node gives up waiting for a connection.
    Timeout(usize),
    Arbitrate(Situation),
    PowerCut(usize),
    DiskError(usize),
    LinkLoss(usize),
    /// The link fails between the node's observation and its step.
    ActAfterLinkLoss(usize),
    SetSecondary(usize),
    /// The cluster is restored from a backup in which the node was the primary, and alone.
    Restore(usize),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Cluster {
    pub(super) primary: usize,
    pub(super) record: Option<Box<Replication>>,
    pub(super) former_copies: Vec<FormerCopy>,
    pub(super) orders: [Option<Box<CopyOrder>>; 3],
    delayed: Option<Box<(usize, CopyReport)>>,
    pub(super) is_lagging: [bool; 3],
    pub(super) hosts: Hosts,
}

impl Cluster {
    /// Returns a cluster in which node 0 has a plain volume that is to be replicated to node 1.
    pub(super) fn new() -> Self {
        let mut cluster = Self::default();
        cluster.hosts.0[0].has_writes = true;
        cluster.edit(|volume| leader::start(volume, 1));
        cluster.edit(|volume| leader::set_secondary(volume, IDS[1]));
        cluster
    }

    pub(super) fn record(&self) -> &Replication {
        self.record.as_deref().expect("the volume is replicated")
    }

    pub(super) fn secondary(&self) -> usize {
        self.record().secondary_id[0].into()
    }

    /// Returns whether the primary writes to two copies, and no third one is left.
    pub(super) fn is_healthy(&self) -> bool {
        let (record, host) = (self.record(), self.hosts.0[self.primary]);
        (record.state(), record.request()) == (ReplicationState::InSync, ReplicationRequest::None)
            && host.is_promoted
            && !host.is_frozen
            && host.has_writes
            && self.hosts.0[self.secondary()].has_writes
            && self.former_copies.is_empty()
    }

    /// Returns whether the cluster was restored, and its copies have not entered the same session last.
    pub(super) fn awaits_administrator(&self) -> bool {
        let [own, other] = [self.primary, self.secondary()].map(|node| self.hosts.0[node].noted_session);
        is_restored(self.record()) && (own == 0 || own != other)
    }

    pub(super) fn edit<T>(&mut self, change: impl FnOnce(&mut Volume) -> T) -> T {
        let mut volume = Volume {
            node_id: IDS[self.primary].to_vec(),
            replication: self.record.take(),
            former_copies: std::mem::take(&mut self.former_copies),
            has_data: true,
            ..Volume::default()
        };
        let result = change(&mut volume);
        self.primary = volume.node_id[0].into();
        self.record = volume.replication;
        self.former_copies = volume.former_copies;
        result
    }

    /// Applies `event`, which may do nothing. [`Self::renumber`] must follow.
    pub(super) fn apply(&mut self, event: Event) {
        match event {
            Event::Lag(node) => self.is_lagging[node] = true,
            Event::Learn(node) => {
                self.is_lagging[node] = false;
                self.orders[node] = self.edit(|volume| order_for(volume, IDS[node])).map(Box::new)
            }
            Event::Act(node) => self.execute(node, self.plan(node)),
            Event::ActAfterLinkLoss(node) => {
                let step = self.plan(node);
                self.hosts.disconnect(node);
                self.execute(node, step);
            }
            Event::Delay(node) => {
                if let (None, Step::Request(transition)) = (&self.delayed, self.plan(node)) {
                    self.delayed = Some(Box::new((node, self.report(node, transition))));
                }
            }
            Event::Deliver => {
                if let Some(delayed) = self.delayed.take() {
                    self.submit(delayed.0, &delayed.1);
                }
            }
            Event::Handshake(node) => self.hosts.shake_hands(node),
            Event::FinishSync(node) => self.hosts.finish_sync(node),
            Event::Timeout(node) => self.hosts.0[node].link = CopyLink::Spent,
            Event::Arbitrate(situation) => self.edit(|volume| leader::arbitrate(volume, situation)),
            Event::PowerCut(node) => {
                self.hosts.detach(node);
                self.orders[node] = None;
            }
            Event::DiskError(node) => self.hosts.fail_disk(node),
            Event::LinkLoss(node) => self.hosts.disconnect(node),
            Event::SetSecondary(node) => self.edit(|volume| leader::set_secondary(volume, IDS[node])),
            Event::Restore(node) => {
                let epoch = self.record().epoch + 1;
                self.record = Some(Box::new(Replication {
                    secondary_id: IDS[self.primary + self.secondary() - node].to_vec(),
                    ..Replication::default()
                }));
                self.primary = node;
                self.edit(|volume| leader::after_restore(volume, epoch));
            }
        }
    }

    fn view(&self, node: usize) -> Option<&Replication> {
        self.orders[node].as_ref()?.record.as_ref()
    }

    pub(super) fn plan(&self, node: usize) -> Step {
        let (Some(order), Some(record)) = (&self.orders[node], self.view(node)) else {
            return Step::Wait;
        };
        let host = &self.hosts.0[node];
        let local = LocalCopy {
            node_id: IDS[node],
            observation: &host.observe(),
            exists: host.has_metadata || host.has_writes,
            offered_epoch: host.offered_epoch,
            may_reconnect: host.may_reconnect,
            may_replicate: true,
        };
        next_step(record, order.role(), local)
    }

    fn execute(&mut self, node: usize, step: Step) {
        let Some(record) = self.orders[node].as_ref().and_then(|order| order.record.as_ref()) else {
            return;
        };
        self.hosts.execute(node, step, record);
        let transition = match step {
            Step::Wait => CopyTransition::None,
            Step::Request(transition) => transition,
            Step::Release | Step::Delete => CopyTransition::Deleted,
            _ => return,
        };
        self.submit(node, &self.report(node, transition));
    }

    pub(super) fn report(&self, node: usize, transition: CopyTransition) -> CopyReport {
        let mut copy = self.hosts.0[node].observe();
        if self.view(node).is_some_and(is_restored) {
            copy.session = self.hosts.0[node].noted_session;
        }
        CopyReport {
            epoch: self.view(node).map_or(0, |record| record.epoch),
            observation: Some(copy),
            transition: transition.into(),
            ..CopyReport::default()
        }
    }

    pub(super) fn submit(&mut self, node: usize, report: &CopyReport) {
        self.edit(|volume| apply_report(volume, reporter(node), report, 0));
    }

    /// Replaces each epoch and attachment by its rank. Only their order matters, so equivalent states become equal.
    pub(super) fn renumber(&mut self) {
        for (host, order) in self.hosts.0.iter_mut().zip(&self.orders) {
            // A node never sees an older record, so it can forget what precedes its order.
            if let Some(record) = order.as_ref().and_then(|order| order.record.as_ref()) {
                host.offered_epoch.take_if(|epoch| *epoch < record.epoch);
                if host.link == CopyLink::Sealed && host.session != record.session {
                    host.session = 0;
                }
            }
        }
        // One sequence for the attachments of each node, and one for the epochs.
        let mut used = [0; 4].map(|none| vec![none]);
        self.visit_numbers(&mut |sequence, number| {
            if let Err(rank) = used[sequence].binary_search(number) {
                used[sequence].insert(rank, *number);
            }
        });
        self.visit_numbers(&mut |sequence, number| {
            *number = used[sequence].partition_point(|other| *other < *number) as u64;
        });
    }

    fn visit_numbers(&mut self, visit: Visitor<'_>) {
        if let Some(record) = &mut self.record {
            visit_record(record, self.primary, visit);
        }
        for copy in &mut self.former_copies {
            visit(EPOCHS, &mut copy.epoch);
        }
        for (node, (host, order)) in self.hosts.0.iter_mut().zip(&mut self.orders).enumerate() {
            visit(node, &mut host.attachment);
            visit(EPOCHS, &mut host.session);
            visit(EPOCHS, &mut host.noted_session);
            if let Some(epoch) = &mut host.offered_epoch {
                visit(EPOCHS, epoch);
            }
            if let Some(record) = order.as_mut().and_then(|order| order.record.as_mut()) {
                // A secondary's decisions depend on neither.
                if record.secondary_id == IDS[node] {
                    (record.primary_member, record.offer) = (None, None);
                }
                visit_record(record, node, visit);
            }
        }
        if let Some((node, report)) = self.delayed.as_deref_mut() {
            let copy = report.observation.get_or_insert_default();
            visit(EPOCHS, &mut report.epoch);
            visit(EPOCHS, &mut copy.session);
            visit_attachment(&mut copy.attachment_id, *node, visit);
        }
    }
}

pub(super) fn reporter(node: usize) -> Reporter<'static> {
    Reporter {
        node_id: IDS[node],
        tunnel_address: SocketAddr::from((Ipv4Addr::LOCALHOST, 1)),
    }
}

const EPOCHS: usize = 3;
type Visitor<'a> = &'a mut dyn FnMut(usize, &mut u64);

fn visit_record(record: &mut Replication, primary: usize, visit: Visitor<'_>) {
    visit(EPOCHS, &mut record.epoch);
    visit(EPOCHS, &mut record.session);
    if let Some(member) = &mut record.primary_member {
        visit_attachment(&mut member.id, primary, visit);
    }
    for member in record.secondary_member.iter_mut().chain(&mut record.offer) {
        visit_attachment(&mut member.id, record.secondary_id[0].into(), visit);
    }
}

fn visit_attachment(id: &mut [u8], node: usize, visit: Visitor<'_>) {
    if let Some(id) = id.first_chunk_mut() {
        let mut number = u64::from_be_bytes(*id);
        visit(node, &mut number);
        *id = number.to_be_bytes();
    }
}
