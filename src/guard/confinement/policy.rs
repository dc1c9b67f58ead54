//! Decides from its settings whether an instance is confined, and to which paths.

use std::path::{Path, PathBuf};

use super::{Writable, kernel, landlock, mail};
use crate::accounts::User;
use crate::places::{DIRECTORIES_OF_THE_MACHINE, Place};
use crate::settings::{Settings, Workload};

#[derive(Debug, Clone, Default)]
pub enum Confinement {
    /// It is a Compose project, or the user has given `--local /`.
    #[default]
    Unwanted,
    /// It is a command, and the kernel cannot confine it.
    Unavailable,
    To(Writable),
}

impl Confinement {
    /// `user` is the one that the units' main service runs as. Blocks.
    pub fn of_units(settings: &Settings, places: &[Place], user: Option<&User>) -> Self {
        if settings.choices.is_local(Path::new("/")) {
            return Self::Unwanted;
        }
        let originals = places.iter().filter_map(|place| place.original.clone());
        let of_machine = DIRECTORIES_OF_THE_MACHINE.iter().map(PathBuf::from);
        let service = match &settings.workload {
            Workload::Units { units, .. } => units.main.stem(),
            _ => "",
        };
        Self::To(Writable {
            replicated: originals.chain([settings.data()]).collect(),
            local: settings.choices.local.clone(),
            common: of_machine
                .chain([settings.mount.clone()])
                .chain(user.and_then(User::cache))
                .chain(mail::directories_for(service))
                .chain(settings.mode.adopted().into_iter().flat_map(|it| it.watched.clone()))
                .collect(),
        })
    }

    /// A command inherits the guard's variables, so it also has the directories that those name. Blocks.
    pub fn of_command(settings: &Settings, places: &[Place], user: Option<&User>) -> Self {
        match Self::of_units(settings, places, user) {
            Self::To(_) if !landlock::is_available() => Self::Unavailable,
            Self::To(mut writable) => {
                let named = ["TMPDIR", "XDG_CACHE_HOME"].into_iter().filter_map(std::env::var_os);
                writable.common.extend(named.map(PathBuf::from).filter(|path| path.is_absolute()));
                Self::To(writable)
            }
            other => other,
        }
    }

    pub fn writable(&self) -> Option<&Writable> {
        if let Self::To(writable) = self { Some(writable) } else { None }
    }

    /// What the user has to know if this machine cannot name the writes that it refuses.
    pub fn note(&self) -> Option<String> {
        self.writable().and_then(|_| kernel::check().err()).map(|why| Self::unnamed(&why))
    }

    pub(crate) fn unnamed(why: &std::io::Error) -> String {
        format!("only its own errors will name a write that is refused, because {why}")
    }

    /// What the user has to know if the instance can write anywhere, although nobody has asked for that.
    pub fn gap(&self) -> Option<String> {
        matches!(self, Self::Unavailable).then(|| {
            "nothing keeps it from writing outside its directory, because this kernel lacks Landlock; \
             use Linux 5.19 or later with Landlock, or accept that with --local /"
                .to_owned()
        })
    }
}
