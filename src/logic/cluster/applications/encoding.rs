//! Encodes the parts of [`Applications`] that its derived encoding skips, because earlier formats of the cluster's state
//! lack them. The histories follow the applications directly. The checksums of saved data, and the instances of
//! applications that run on every machine, are stored at the end of the state.

use std::collections::BTreeMap;

use super::{Applications, Instances};
use litefs_py_base::releases::SavedState;

/// Serialises [`Applications`] together with their histories, as the present format of the state does.
pub(in crate::cluster) mod with_histories {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Applications;

    pub fn serialize<S: Serializer>(apps: &Applications, serializer: S) -> Result<S::Ok, S::Error> {
        (apps, &apps.histories).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Arc<Applications>, D::Error> {
        let (apps, histories) = <(Applications, _)>::deserialize(deserializer)?;
        Ok(Arc::new(Applications { histories, ..apps }))
    }
}

impl Applications {
    /// Returns [`super::History::saved`] for each application that has entries there, for encoding the cluster's state.
    pub(in crate::cluster) fn saved_states(&self) -> BTreeMap<&String, &BTreeMap<u64, SavedState>> {
        let all = self.histories.iter().map(|(name, history)| (name, &history.saved));
        all.filter(|(_, saved)| !saved.is_empty()).collect()
    }

    /// Restores the result of [`Self::saved_states`] when the cluster's state is decoded.
    pub(in crate::cluster) fn set_saved_states(
        &mut self,
        mut all: BTreeMap<String, BTreeMap<u64, SavedState>>,
    ) {
        for (name, history) in &mut self.histories {
            history.saved = all.remove(name).unwrap_or_default();
        }
    }

    /// Returns the instances of all applications that run on every machine, for encoding the state.
    pub(in crate::cluster) fn all_instances(&self) -> BTreeMap<&String, &Instances> {
        self.all().filter_map(|(name, app)| Some((name, app.instances.as_ref()?))).collect()
    }

    /// Restores the result of [`Self::all_instances`] when the state is decoded.
    pub(in crate::cluster) fn set_instances(&mut self, mut all: BTreeMap<String, Instances>) {
        for (name, application) in &mut self.by_name {
            application.instances = all.remove(name);
        }
    }
}
