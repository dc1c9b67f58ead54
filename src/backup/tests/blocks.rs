//! The blocks of the tree in the backup, while the tree changes and its lines expire.

use std::sync::Arc;

use parking_lot::Mutex;

use super::cluster::View;
use super::storage::Fault;
use super::world::{DAY_MS, Leader, World};
use crate::layout::stored_blocks;
use crate::{Plan, Wanted, read_block};
use litefs_py_base::{DatabaseName, Position};
use litefs_py_blocks::{Block, Content};

/// Each state that the tree has had, with its blocks.
#[derive(Default)]
pub struct States(Mutex<Vec<(Position, Vec<Block>)>>);

impl States {
    /// One transaction adds a block. The first block stays for good, and so does the last one before the new one.
    pub fn change(&self, world: &World, leader: &Leader) {
        leader.node.view.lock().write(&DatabaseName::tree(), 4, world.pass(1));
        let position = leader.positions()[&DatabaseName::tree()];
        let mut view = leader.node.view.lock();
        let content = Content::from_bytes(world.pass(1).to_be_bytes().to_vec());
        let block = Block { id: view.index.cast_signed(), sha256: content.sha256, bytes: 8 };
        if view.blocks.len() > 2 {
            view.blocks.remove(1);
        }
        view.blocks.push((block, content));
        let blocks: Vec<_> = view.blocks.iter().map(|(block, _)| *block).collect();
        view.blocks_by_tree.insert(position.checksum, blocks.clone());
        self.0.lock().push((position, blocks));
    }

    /// Every state that the backup offers for one of the last days has all of its blocks.
    fn check(&self, world: &World) {
        let (target, catalog) = world.backup();
        let days = (0..7).map(|day| Wanted::At(world.pass(0) - day * DAY_MS));
        for wanted in days.chain([Wanted::Newest]) {
            let Ok(plan) = Plan::new(&target, &catalog, &DatabaseName::tree(), wanted) else {
                continue;
            };
            let states = self.0.lock();
            let state = states.iter().find(|(position, _)| *position == plan.position);
            for block in &state.unwrap().1 {
                assert!(read_block(&target, block).is_ok(), "{wanted:?} lacks {block:?}");
            }
        }
    }

    fn run_rounds(&self, world: &World, leader: &mut Leader) {
        for days in [0, 0, 4, 0, 4, 0, 4, 0] {
            if leader.node.view.lock().is_replaced {
                return;
            }
            world.pass(days * DAY_MS);
            self.change(world, leader);
            let _ = world.round(leader);
        }
    }
}

/// The expiry of an old line takes no block from a newer one.
#[test]
fn blocks_leave_the_backup_with_the_last_line_that_needs_them() {
    let world = World::new();
    let states = States::default();
    let mut leader = world.leader(View::default());
    for _ in 0..30 {
        world.pass(DAY_MS);
        // The second block of a day is in the first state of no line.
        for _ in 0..3 {
            states.change(&world, &leader);
            world.settle(&mut leader);
            states.check(&world);
        }
    }
    let stored = stored_blocks(&world.backup().0).unwrap().len();
    assert!((21..45).contains(&stored), "{stored} of 90 blocks are left");
}

/// No stored tree names a missing block.
/// The leader wakes up when the next leader has sent blocks of its own, and has removed others.
#[test]
fn each_stored_tree_has_its_blocks_wherever_a_leader_is_paused() {
    cov_mark::check!(blocks_are_sent_before_the_tree);
    let world = World::new();
    States::default().run_rounds(&world, &mut world.leader(View::default()));
    let requests = world.storage.state.lock().requests;
    for request in 0..requests {
        let world = World::new();
        let states = Arc::new(States::default());
        let mut paused = world.leader(View::default());
        let same = Arc::clone(&world);
        let node = paused.node.clone();
        let known = Arc::clone(&states);
        let meanwhile = move || {
            known.check(&same);
            known.run_rounds(&same, &mut same.next_leader(&node));
        };
        world.storage.state.lock().fault = Some((request, Fault::Pause(Box::new(meanwhile))));
        states.run_rounds(&world, &mut paused);
        states.check(&world);
    }
}

/// The tree does not change when the blocks turn up.
#[test]
fn lost_blocks_reach_the_backup_when_they_turn_up() {
    for occasion in ["request", "time", "next leader"] {
        let world = World::new();
        let states = States::default();
        let mut leader = world.leader(View::default());
        leader.node.view.lock().are_blocks_lost = true;
        // One block is skipped when the line begins, and one when it is extended.
        for _ in 0..2 {
            states.change(&world, &leader);
            world.settle(&mut leader);
        }
        assert!(stored_blocks(&world.backup().0).unwrap().is_empty());
        leader.node.view.lock().are_blocks_lost = false;
        match occasion {
            "request" => leader.session.as_mut().unwrap().expedite(),
            "time" => _ = world.pass(60_000),
            _ => leader = world.next_leader(&leader.node),
        }
        world.settle(&mut leader);
        let (target, catalog) = world.backup();
        assert_eq!(stored_blocks(&target).unwrap().len(), 2, "{occasion}");
        assert!(!catalog.live_line(&DatabaseName::tree()).unwrap().lacks_blocks);
    }
}
