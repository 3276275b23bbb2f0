//! What the model assumes about DRBD, the launcher and the tunnel.
//!
//! The launcher's own checks are left out, so that the protocol must be safe without them.

use bulkhead_proto::wire::{CopyDisk as Disk, CopyLink as Link, CopyObservation, Replication};

use crate::Step;

/// The storage of one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Host {
    pub(super) has_metadata: bool,
    is_consistent: bool,
    /// Whether the file has every acknowledged write.
    pub(super) has_writes: bool,
    /// 0: the copy is down.
    pub(super) attachment: u64,
    pub(super) session: u64,
    /// The last session, as noted on the disk.
    pub(super) noted_session: u64,
    pub(super) offered_epoch: Option<u64>,
    pub(super) may_reconnect: bool,
    pub(super) is_promoted: bool,
    pub(super) is_frozen: bool,
    pub(super) link: Link,
    pub(super) disk: Disk,
    peer_disk: Disk,
    /// The node at the other end of an established connection.
    pub(super) peer: Option<usize>,
}

impl Host {
    pub(super) fn observe(&self) -> CopyObservation {
        let is_attached = self.attachment != 0;
        CopyObservation {
            has_metadata: self.has_metadata,
            attachment_id: if is_attached {
                self.attachment.to_be_bytes().to_vec()
            } else {
                Vec::new()
            },
            tunnel_key_digest: vec![0; 32],
            session: self.session,
            is_promoted: self.is_promoted,
            is_frozen: self.is_frozen,
            link: self.link.into(),
            disk: self.disk.into(),
            peer_disk: self.peer_disk.into(),
            ..CopyObservation::default()
        }
    }

    fn set_disk(&mut self, disk: Disk) {
        self.disk = disk;
        self.is_consistent = disk != Disk::Inconsistent;
    }

    fn attach(&mut self) {
        // The model renumbers the attachments after each event, so this one is new.
        self.attachment = u64::MAX;
        self.has_metadata = true;
        self.disk = if self.is_consistent {
            Disk::Consistent
        } else {
            Disk::Inconsistent
        };
    }
}

/// The storage of all nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Hosts(pub(super) [Host; 3]);

impl Hosts {
    pub(super) fn execute(&mut self, node: usize, step: Step, record: &Replication) {
        match step {
            Step::Down | Step::Offer { .. } | Step::WithdrawOffer | Step::Release | Step::Delete => {
                self.detach(node)
            }
            Step::Seal => self.disconnect(node),
            Step::Connect { .. } if self.0[node].session != record.session => self.disconnect(node),
            _ => {}
        }
        let host = &mut self.0[node];
        match step {
            Step::Wait | Step::Request(_) | Step::Down => {}
            Step::Up => host.attach(),
            // Only a scenario in which the copy has received no data withdraws an offer.
            Step::Adopt | Step::WithdrawOffer => {
                host.is_consistent = true;
                host.attach();
            }
            Step::Offer { .. } => {
                *host = Host {
                    offered_epoch: Some(record.epoch),
                    noted_session: host.noted_session,
                    ..Host::default()
                };
                host.attach();
            }
            Step::Connect { may_reconnect } => {
                if host.session != record.session || host.link == Link::Sealed {
                    host.link = Link::Connecting;
                }
                host.session = record.session;
                host.noted_session = record.session;
                host.may_reconnect = may_reconnect;
                host.offered_epoch = None;
            }
            Step::Seal => {
                host.link = Link::Sealed;
                host.may_reconnect = false;
            }
            Step::GoAlone => {
                host.is_frozen = false;
                if host.disk == Disk::Consistent {
                    host.disk = Disk::UpToDate;
                }
                host.is_promoted |= host.disk == Disk::UpToDate;
            }
            // DRBD refuses if the peer may be promoted too.
            Step::Promote => host.is_promoted |= host.peer_disk != Disk::Unknown,
            Step::Demote => host.is_promoted = host.is_frozen,
            Step::Release => host.has_metadata = false,
            Step::Delete => *host = Host::default(),
        }
    }

    /// Keeps only what is on the disk, like a power cut.
    pub(super) fn detach(&mut self, node: usize) {
        self.disconnect(node);
        let Host {
            has_metadata,
            is_consistent,
            has_writes,
            noted_session,
            ..
        } = self.0[node];
        self.0[node] = Host {
            has_metadata,
            is_consistent,
            has_writes,
            noted_session,
            ..Host::default()
        };
    }

    /// Ends the connection. A primary freezes only if its peer could take over.
    pub(super) fn disconnect(&mut self, node: usize) {
        let Some(peer) = self.0[node].peer else { return };
        for side in [node, peer] {
            let host = &mut self.0[side];
            host.peer = None;
            host.link = if host.may_reconnect {
                Link::Connecting
            } else {
                Link::Spent
            };
            if host.peer_disk != Disk::Inconsistent {
                host.is_frozen = host.is_promoted;
                host.peer_disk = Disk::Unknown;
            }
        }
    }

    /// Detaches the disk. The primary continues with the other one, without asking anybody.
    pub(super) fn fail_disk(&mut self, node: usize) {
        if self.0[node].attachment != 0 {
            self.0[node].disk = Disk::Failed;
        }
        if let Some(peer) = self.0[node].peer {
            self.0[peer].peer_disk = Disk::Failed;
            self.0[peer].link = Link::Connected;
            self.0[node].link = Link::Connected;
        }
    }

    /// Connects `node` to the peer of its session, unless that has newer data. DRBD's generation ids are assumed to tell.
    pub(super) fn shake_hands(&mut self, node: usize) {
        let source = self.0[node];
        let is_waiting = |host: &Host| {
            host.link == Link::Connecting && host.session == source.session && host.disk != Disk::Failed
        };
        let Some(peer) = (0..3).find(|&peer| peer != node && is_waiting(&self.0[peer])) else {
            return;
        };
        let target = self.0[peer];
        let is_older = !source.is_consistent || (target.has_writes && !source.has_writes);
        if !is_waiting(&source) || is_older || target.is_promoted {
            return;
        }
        // After a crash, DRBD also resynchronizes copies that have the same acknowledged writes.
        let (source_link, target_link, disk) = if target.has_writes && source.disk == Disk::UpToDate {
            (Link::Connected, Link::Connected, Disk::UpToDate)
        } else {
            self.0[peer].has_writes = false;
            (Link::SyncSource, Link::Syncing, Disk::Inconsistent)
        };
        for (side, other, link, disk, peer_disk) in [
            (node, peer, source_link, Disk::UpToDate, disk),
            (peer, node, target_link, disk, Disk::UpToDate),
        ] {
            self.0[side].set_disk(disk);
            self.0[side] = Host {
                link,
                peer_disk,
                peer: Some(other),
                is_frozen: false,
                ..self.0[side]
            };
        }
    }

    /// Ends a resynchronization on one side. The target is the first to know.
    pub(super) fn finish_sync(&mut self, node: usize) {
        let Some(peer) = self.0[node].peer.map(|peer| self.0[peer]) else {
            return;
        };
        let host = &mut self.0[node];
        if host.link == Link::Syncing {
            host.has_writes = peer.has_writes;
            host.set_disk(Disk::UpToDate);
            host.link = Link::Connected;
        } else if host.link == Link::SyncSource && peer.disk == Disk::UpToDate {
            host.peer_disk = Disk::UpToDate;
            host.link = Link::Connected;
        }
    }

    /// Lets each primary that can do so acknowledge a write, and checks the safety properties.
    pub(super) fn write(&mut self) -> Result<(), &'static str> {
        let mut writers = 0;
        for node in 0..3 {
            let host = self.0[node];
            let stores = [0, 1, 2].map(|other| {
                (other == node || host.peer == Some(other)) && self.0[other].disk == Disk::UpToDate
            });
            if !host.is_promoted || host.is_frozen || !stores.contains(&true) {
                continue;
            }
            writers += 1;
            for (other, stores) in self.0.iter_mut().zip(stores) {
                if stores && !other.has_writes {
                    return Err("a primary uses a copy that lacks acknowledged writes");
                }
                other.has_writes = stores;
            }
        }
        match writers {
            2.. => Err("two primaries acknowledge writes"),
            _ if self.0.iter().any(|host| host.has_writes) => Ok(()),
            _ => Err("no copy has all acknowledged writes"),
        }
    }
}
