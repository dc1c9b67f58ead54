//! Tied applications must not end up apart. There are three applications on three machines. The wiki and the shop are
//! tied to the proxy.

use super::*;

const NAMES: [&str; 3] = ["proxy", "shop", "wiki"];

/// Guards that do at once what they are told.
struct Site {
    leader: Leader,
    /// The guards that do not report.
    silent: Vec<(&'static str, u64)>,
    /// The guards whose instances fail.
    failing: Vec<(&'static str, u64)>,
}

impl Site {
    /// All three run on the first machine.
    fn new() -> Self {
        let mut site = Self { leader: Leader::new(), silent: Vec::new(), failing: Vec::new() };
        site.run(5);
        assert_eq!(site.places(), [Some(1); 3]);
        site
    }

    fn application(&self, name: &str) -> &Application {
        self.leader.state.applications().get(name).unwrap()
    }

    fn places(&self) -> [Option<u64>; 3] {
        NAMES.map(|name| self.application(name).grant.filter(|it| it.is_ready).map(|it| it.node.0))
    }

    fn report(&mut self, name: &'static str, node: u64) {
        let application = self.leader.state.applications().get(name);
        let grant = application.and_then(|it| it.grant).filter(|grant| grant.node.0 == node);
        let report = match grant {
            None => idle(node),
            Some(grant) if self.failing.contains(&(name, node)) => {
                ended(node, grant.epoch, Some("no"))
            }
            Some(grant) if application.unwrap().must_give_up_grant() => {
                ended(node, grant.epoch, None)
            }
            Some(grant) => running(node, grant.epoch),
        };
        let with = (name != "proxy").then(|| "proxy".to_owned()).into_iter().collect();
        self.leader.hear(Report {
            name: name.into(),
            options: options(name),
            tied_to: with,
            ..report
        });
    }

    /// Two applications never run on different machines.
    fn run(&mut self, seconds: u64) {
        for _ in 0..2 * seconds {
            for node in 1..=3 {
                for name in NAMES {
                    if !self.silent.contains(&(name, node)) {
                        self.report(name, node);
                    }
                }
            }
            self.leader.pass(500);
            let staying = NAMES
                .map(|name| self.application(name))
                .into_iter()
                .filter(|it| !it.must_give_up_grant());
            let holders: std::collections::BTreeSet<_> =
                staying.filter_map(Application::holder).collect();
            assert!(holders.len() <= 1, "{holders:?}");
        }
    }

    fn ask_to_move(&mut self, name: &str, to: u64) -> Result<(), Conflict> {
        let Leader { scheduler, state, now, .. } = &self.leader;
        let application = self.application(name);
        let planned = scheduler
            .plan_move(*now, state.applications(), (name, application), Some(NodeId(to)))?
            .unwrap();
        let mut changes = scheduler.partner_moves(state.applications(), name, planned);
        changes.push(ApplicationChange::Step {
            name: name.into(),
            base: application.index,
            step: Step::Move(planned),
        });
        for change in changes {
            self.leader.commit(change).unwrap();
        }
        Ok(())
    }

    fn take(&mut self, name: &str, step: Step) {
        let base = self.application(name).index;
        self.leader.commit(ApplicationChange::Step { name: name.into(), base, step }).unwrap();
    }
}

#[test]
fn a_group_fails_over_to_the_machine_that_can_run_all_of_it() {
    let mut site = Site::new();
    site.silent.push(("wiki", 2));
    site.run(6);
    site.silent.extend(NAMES.map(|name| (name, 1)));
    site.run(6);
    assert_eq!(site.places(), [Some(3); 3]);
}

#[test]
fn the_move_of_one_takes_all_along_or_is_refused() {
    let mut site = Site::new();
    site.silent.push(("shop", 3));
    site.run(6);
    assert_eq!(site.ask_to_move("wiki", 3), Err(Conflict::Partner("shop".into())));
    site.ask_to_move("wiki", 2).unwrap();
    site.run(2);
    assert_eq!(site.places(), [Some(2); 3]);
}

#[test]
fn a_drain_moves_the_group_once() {
    let mut site = Site::new();
    site.leader.commit(ApplicationChange::Drain { node: NodeId(1), is_drained: true }).unwrap();
    site.run(3);
    assert_eq!(site.places(), [Some(2); 3]);
    assert_eq!(NAMES.map(|name| site.application(name).grant_count), [2; 3]);
}

#[test]
fn a_stopped_application_starts_where_its_group_has_gone() {
    let mut site = Site::new();
    site.take("wiki", Step::Stop);
    site.run(1);
    site.ask_to_move("proxy", 3).unwrap();
    site.run(2);
    site.take("wiki", Step::Start { reset_version: false });
    site.run(2);
    assert_eq!(site.places(), [Some(3); 3]);
}

#[test]
fn a_group_leaves_a_machine_on_which_one_of_it_cannot_run() {
    for fails in [true, false] {
        let mut site = Site::new();
        if fails { &mut site.failing } else { &mut site.silent }.push(("shop", 1));
        site.run(20);
        assert_eq!(site.places(), [Some(2); 3]);
    }
}

#[test]
fn an_application_that_fails_everywhere_takes_its_group_to_each_machine_only_once() {
    let mut site = Site::new();
    site.failing.extend([1, 2, 3].map(|node| ("shop", node)));
    site.run(300);
    assert_eq!(site.places(), [Some(3), None, Some(3)]);
    assert_eq!(site.application("proxy").grant_count, 3);
}
