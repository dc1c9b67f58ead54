//! Tests of every change of the lease that nodes can propose.

use proptest::prelude::*;

use super::*;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

fn choose(node: NodeId) -> LeaseChange {
    LeaseChange::Choose { node, requested_by: None }
}

fn acquire(node: NodeId, session: &str, now_ms: u64) -> LeaseChange {
    LeaseChange::Acquire { node, session: session.into(), ttl_ms: 3000, now_ms }
}

fn end(node: NodeId, session: &str, end: SessionEnd, now_ms: u64) -> LeaseChange {
    LeaseChange::End { node, session: session.into(), end, now_ms }
}

fn done(lease: &mut Lease, change: &LeaseChange) {
    assert_eq!(lease.change(change), Ok(()), "{change:?}");
}

/// one-primary, caught-up.
#[test]
fn only_the_chosen_node_takes_a_free_lease() {
    let mut lease = Lease::default();
    assert_eq!(lease.change(&acquire(A, "s", 1)), Err(ChangeRefusal::NotChosen));
    done(&mut lease, &choose(A));
    assert_eq!(lease.change(&acquire(B, "t", 1)), Err(ChangeRefusal::NotChosen));
    done(&mut lease, &acquire(A, "s", 1));
    assert_eq!(lease.holder().unwrap().period_number, 1);
    // Repeating the request changes nothing, but a different session of the same node is refused.
    done(&mut lease, &acquire(A, "s", 2));
    assert_eq!(lease.primary_count(), 1);
    assert_eq!(lease.change(&acquire(A, "u", 3)), Err(ChangeRefusal::LeaseHeld));
    done(&mut lease, &choose(B));
    assert_eq!(lease.change(&acquire(B, "t", 3)), Err(ChangeRefusal::LeaseHeld));
    assert_eq!(lease.change(&end(A, "t", SessionEnd::Died, 4)), Err(ChangeRefusal::SessionUnknown));
    done(&mut lease, &end(A, "s", SessionEnd::Died, 5));
    // After the lease has ended, nobody gets it until a node is chosen.
    assert_eq!(lease.change(&acquire(A, "u", 6)), Err(ChangeRefusal::NotChosen));
    assert_eq!(lease.change(&acquire(B, "t", 6)), Err(ChangeRefusal::NotChosen));
    done(&mut lease, &choose(B));
    done(&mut lease, &acquire(B, "t", 9));
    let last = lease.history().back().unwrap();
    assert_eq!((last.number, last.node, last.before), (2, B, Some(A)));
    assert_eq!((last.vacant_ms, last.cause()), (4, Cause::Died));
}

#[test]
fn a_session_is_handed_over() {
    let mut lease = Lease::default();
    done(&mut lease, &choose(A));
    done(&mut lease, &acquire(A, "s", 1));
    done(&mut lease, &LeaseChange::Choose { node: B, requested_by: Some("n1".into()) });
    done(&mut lease, &acquire(B, "s", 2));
    assert_eq!(lease.holder().unwrap().node, B);
    let last = lease.history().back().unwrap();
    assert_eq!((last.cause(), last.requested_by.as_deref()), (Cause::Switchover, Some("n1")));
    assert_eq!((last.before, last.vacant_ms), (Some(A), 0));
    // The previous holder no longer counts, and ending its session does not affect the new holder.
    assert!(!lease.is_free_for(A, "t"));
    assert_eq!(lease.change(&end(A, "s", SessionEnd::Died, 3)), Err(ChangeRefusal::SessionUnknown));
    assert_eq!(lease.holder().unwrap().node, B);
    done(&mut lease, &end(B, "s", SessionEnd::Died, 4));
}

#[test]
fn the_first_id_of_the_cluster_stays() {
    let mut lease = Lease::default();
    let id = |id: &str| LeaseChange::Identify { cluster_id: id.into() };
    done(&mut lease, &id("LFSC1"));
    done(&mut lease, &id("LFSC1"));
    assert_eq!(lease.change(&id("LFSC2")), Err(ChangeRefusal::OtherCluster));
    assert_eq!(lease.cluster_id(), Some("LFSC1"));
    assert_eq!(lease.change(&id(&"x".repeat(257))), Err(ChangeRefusal::TooLong));
}

fn changes() -> impl Strategy<Value = LeaseChange> {
    let node = (1..4_u64).prop_map(NodeId);
    let session = (0..4_u8).prop_map(|number| format!("s{number}"));
    prop_oneof![
        (node.clone(), any::<bool>()).prop_map(|(node, asked)| LeaseChange::Choose {
            node,
            requested_by: asked.then(|| "n1".to_owned())
        }),
        (node.clone(), session.clone(), 0..99_u64)
            .prop_map(|(node, session, now)| acquire(node, &session, now)),
        (node, session, 0..99_u64).prop_map(|(node, session, now)| end(
            node,
            &session,
            SessionEnd::Expired,
            now
        )),
    ]
}

proptest! {
    /// one-primary: for any order of changes, the lease passes on only by a handover or by a choice, and each tenure
    /// has one holder.
    #[test]
    fn the_lease_passes_on_only_by_a_handover_or_a_choice(changes in prop::collection::vec(changes(), 0..60)) {
        let mut lease = Lease::default();
        for change in changes {
            let before = lease.clone();
            let outcome = lease.change(&change);
            prop_assert!(lease.is_consistent());
            if outcome.is_err() {
                prop_assert_eq!(&lease, &before);
                continue;
            }
            let was = before.holder();
            let is = lease.holder();
            if was == is {
                continue;
            }
            match (was, is) {
                (None, Some(holder)) => {
                    prop_assert_eq!(before.chosen().map(|chosen| chosen.node), Some(holder.node));
                }
                (Some(old), Some(new)) => prop_assert_eq!(&old.session, &new.session),
                (Some(old), None) => {
                    let LeaseChange::End { node, .. } = change else { panic!("{change:?}") };
                    prop_assert_eq!((old.node, lease.chosen()), (node, None));
                }
                (None, None) => {}
            }
            let tenures = before.primary_count() + u64::from(is.is_some());
            prop_assert_eq!(lease.primary_count(), tenures);
        }
    }
}
