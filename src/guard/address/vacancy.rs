//! Rule 163: an application does not take its address from a stranger, and does not wait for the moment at which the
//! stranger lacks it, for example during a move of its own.
//!
//! An answer for the address proves a stranger only while the application has no active machine. So a failover never
//! asks: the last machine may still answer, or a switch in its name.

use super::floating::FloatingAddress;
use super::probe::Rival;
use crate::error::GuardError;
use crate::node::Node;
use crate::settings::Settings;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};

/// What the cluster says about the application, as far as it matters for the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Demand {
    /// One of its machines has the address.
    Held,
    Stopped,
    /// It gets the address as soon as a guard is ready.
    Wanted,
}

/// What a guard without an instance knows about the address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Vacancy {
    #[default]
    Free,
    /// A stranger had it at the last look, while the application was stopped.
    Taken(Rival),
    /// A stranger had it when the application wanted it. The guard does not look again by itself.
    Refused(Rival),
}

fn demand(status: Option<&ApplicationStatus>, settings: &Settings) -> Demand {
    match status {
        Some(it) if it.node.is_some() && it.options.address == settings.options.address => {
            Demand::Held
        }
        Some(it) if it.state == ApplicationState::Stopped => Demand::Stopped,
        _ => Demand::Wanted,
    }
}

impl Vacancy {
    /// The next state, unless that depends on who answers.
    fn without_asking(self, demand: Demand) -> Option<Self> {
        match (self, demand) {
            (_, Demand::Held) => Some(Self::Free),
            (Self::Refused(_), Demand::Wanted) => {
                cov_mark::hit!(refused_address_stays_refused);
                Some(self)
            }
            _ => None,
        }
    }

    async fn next(
        self,
        address: &FloatingAddress,
        settings: &Settings,
        node: &dyn Node,
    ) -> Result<Self, GuardError> {
        let Ok(before) = node.other(&settings.name).await else { return Ok(self) };
        if let Some(next) = self.without_asking(demand(before.as_ref(), settings)) {
            return Ok(next);
        }
        let Some(rival) = address.lasting_rival().await? else { return Ok(Self::Free) };
        let Ok(after) = node.other(&settings.name).await else { return Ok(Self::Taken(rival)) };
        let has_started =
            after.as_ref().map_or(0, |it| it.grants) != before.map_or(0, |it| it.grants);
        Ok(match demand(after.as_ref(), settings) {
            Demand::Held => Self::Free,
            _ if has_started => Self::Free,
            Demand::Stopped => Self::Taken(rival),
            Demand::Wanted => Self::Refused(rival),
        })
    }

    /// Fails while this machine must not take the address.
    pub async fn check(
        &mut self,
        address: &FloatingAddress,
        settings: &Settings,
        node: &dyn Node,
    ) -> Result<(), GuardError> {
        *self = self.next(address, settings, node).await?;
        let (rival, advice) = match *self {
            Self::Free => return Ok(()),
            Self::Taken(rival) => (rival, "free it, or choose another --address"),
            Self::Refused(rival) => (
                rival,
                "it will not take that by itself, so choose another --address, or free it and restart the guard",
            ),
        };
        Err(GuardError::Obstacle(format!(
            "the address {} is in use by the machine {rival}; {advice}",
            address.ip()
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 163: otherwise a copy for tests takes the address of production while that moves.
    #[test]
    fn a_refused_address_is_not_asked_for_again_while_it_is_wanted() {
        cov_mark::check!(refused_address_stays_refused);
        let refused = Vacancy::Refused(Rival([1; 6]));
        assert_eq!(refused.without_asking(Demand::Wanted), Some(refused));
        assert_eq!(refused.without_asking(Demand::Stopped), None);
        assert_eq!(refused.without_asking(Demand::Held), Some(Vacancy::Free));
        assert_eq!(Vacancy::Taken(Rival([1; 6])).without_asking(Demand::Wanted), None);
    }
}
