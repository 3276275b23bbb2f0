//! Finds the stacks whose slots have the same DNS names, such as those of `shop_eu-db` and `shop-eu_db`.
//!
//! The managers ask this for each route of each node, so the time of a lookup must not depend on the number of services.

use bulkhead_proto::dns;
use bulkhead_proto::object::{ObjectKey, StateObject as _, current_spec};
use bulkhead_proto::wire::{AddressLease, Kind, Object, Service};

use super::{NameHash, State};

/// The prefix of the names of a service's slots, and its stack.
pub(super) type SlotOwner = (NameHash, NameHash);

impl State {
    /// Returns whether a service outside `stack` can give its slots the same names as a service with the name `service`.
    /// A removed service counts for as long as it has a lease. The objects that a restricted state hides count too.
    pub fn has_slots_outside(&self, stack: &str, service: &str) -> bool {
        let (prefix, own) = slot_owner(service, stack);
        let last = ((prefix, NameHash([u64::MAX; 4])), ObjectKey::MAX);
        // The entries of `stack` are adjacent, so any others include the first entry or the one that follows them.
        let starts = [
            ((prefix, NameHash([0; 4])), ObjectKey::MIN),
            ((prefix, own), ObjectKey::MAX),
        ];
        starts.into_iter().any(|start| {
            let first = self.slot_names.range(start..=last).next();
            first.is_some_and(|((_, owner), _)| *owner != own)
        })
    }

    pub(super) fn update_slot_names(&mut self, key: ObjectKey, old: Option<&Object>, new: Option<&Object>) {
        let [was, is] = [old, new].map(|object| object.and_then(service_and_stack));
        if was == is {
            return;
        }
        if let Some((service, stack)) = was {
            self.slot_names.remove(&(slot_owner(service, stack), key));
        }
        if let Some((service, stack)) = is {
            self.slot_names.insert((slot_owner(service, stack), key));
        }
    }
}

fn service_and_stack(object: &Object) -> Option<(&str, &str)> {
    if let Some(lease) = AddressLease::of(object) {
        return Some((lease.service.as_str(), lease.stack.as_str()));
    }
    let spec = current_spec(Service::of(object)?)?;
    Some((spec.name.as_str(), spec.stack.as_str()))
}

fn slot_owner(service: &str, stack: &str) -> SlotOwner {
    (
        NameHash::new(Kind::Service, &dns::slot_name_prefix(service)),
        NameHash::new(Kind::Stack, stack),
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bulkhead_proto::object::IntoObject as _;

    use super::*;

    fn add_lease(state: &mut State, id: u8, stack: &str, service: &str) -> ObjectKey {
        let lease = AddressLease {
            id: vec![id; 16],
            service: service.into(),
            stack: stack.into(),
            ..Default::default()
        };
        let key = ObjectKey::new(Kind::AddressLease, [id; 16]);
        state.insert(key, Arc::new(lease.into_object()));
        key
    }

    #[test]
    fn slot_names_of_another_stack_are_found_despite_underscores_and_truncation() {
        let long = |start: &str, end: char| format!("{start}{}{end}", "x".repeat(54));
        for (of_shop, of_eu) in [
            ("shop_eu-db_a".to_owned(), "shop-eu_db-a".to_owned()),
            (long("shop_eu-", 'a'), long("shop-eu_", 'b')),
        ] {
            assert_eq!(dns::slot_name(&of_shop, 1), dns::slot_name(&of_eu, 1));
            let found = |state: &State| {
                [
                    state.has_slots_outside("shop", &of_shop),
                    state.has_slots_outside("shop-eu", &of_eu),
                ]
            };
            let mut state = State::default();
            let key = add_lease(&mut state, 1, "shop", &of_shop);
            assert_eq!(found(&state), [false, true]);
            assert!(!state.has_slots_outside("shop-eu", "shop-eu_db"));
            add_lease(&mut state, 2, "shop-eu", &of_eu);
            assert_eq!(found(&state), [true, true]);
            state.remove(key);
            assert_eq!(found(&state), [true, false]);
        }
    }
}
