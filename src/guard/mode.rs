//! How an application has come to its guard, and all that the guard does differently for that.
//!
//! A *definition* is the description of an application that the cluster stores for all machines. It may have an
//! *observation*, which is what `litefs-py app add` has seen of the running application.

use super::isolation::CloneSpec;
use super::observation::Observed;
use super::systemd::DropInPersistence;

/// The origin of a guard's settings.
#[derive(Debug, Clone, Default)]
pub enum Mode {
    /// Somebody has started the guard with `litefs-py run`.
    #[default]
    ByHand,
    /// The application has a definition without an observation. Root has approved its hash, so it cannot be given one.
    Defined,
    /// `app add` or `app update` has looked at the application, and every instance is held to what it has seen.
    Adopted(Box<Observed>),
    /// `app clone` has made the definition, with the observation of the original.
    Cloned(Box<Observed>, Box<CloneSpec>),
}

/// The guard's behaviour in one [`Mode`].
#[derive(Debug, Clone, Copy)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a column of the table in `Mode::policy`"
)]
pub struct Policy {
    /// Somebody reads the guard's errors, so it exits on one that waiting does not cure.
    pub exits_on_error: bool,
    /// `app add` has copied the machine's files to the mount. Otherwise the guard checks that the user has.
    pub has_copied_data: bool,
    /// `app serve` fetches the images that the machine lacks.
    pub fetches_images: bool,
    /// The images that have run are recorded in the application's directory, and older ones are refused.
    pub records_images: bool,
    /// The application stands in for the user's own: it has the usual paths, the project's directory and the names of
    /// its images, and the user's commands for systemd and Docker keep working.
    pub replaces_original: bool,
    /// `app add` has told the user if nothing is replicated, so that is no mistake.
    pub may_lack_data: bool,
    /// Whether the systemd drop-in that guards a unit survives a reboot.
    pub drop_in: DropInPersistence,
}

impl Mode {
    pub fn policy(&self) -> Policy {
        let defined = Policy {
            exits_on_error: false,
            has_copied_data: true,
            fetches_images: true,
            records_images: false,
            replaces_original: false,
            may_lack_data: false,
            drop_in: DropInPersistence::Lasting,
        };
        match self {
            Self::ByHand => Policy {
                exits_on_error: true,
                has_copied_data: false,
                fetches_images: false,
                records_images: true,
                drop_in: DropInPersistence::UntilReboot,
                ..defined
            },
            Self::Defined => defined,
            Self::Cloned(..) => Policy { may_lack_data: true, ..defined },
            Self::Adopted(_) => Policy {
                records_images: true,
                replaces_original: true,
                may_lack_data: true,
                ..defined
            },
        }
    }

    /// What was seen of the application, or of a clone's original.
    pub fn observation(&self) -> Option<&Observed> {
        match self {
            Self::Adopted(observed) | Self::Cloned(observed, _) => Some(observed),
            Self::ByHand | Self::Defined => None,
        }
    }

    /// The observation, unless it is that of a clone's original.
    pub fn adopted(&self) -> Option<&Observed> {
        if let Self::Adopted(observed) = self { Some(observed) } else { None }
    }

    pub fn is_clone(&self) -> bool {
        matches!(self, Self::Cloned(..))
    }

    /// The original application, if this is a clone.
    pub fn clone_spec(&self) -> Option<&CloneSpec> {
        if let Self::Cloned(_, origin) = self { Some(origin) } else { None }
    }
}
