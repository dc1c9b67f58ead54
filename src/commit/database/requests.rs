//! Lock requests that are not answered yet. The gate refers to them by id.

use std::collections::HashMap;

use crate::file_api::Reply;
use litefs_py_logic::gate::{LockRequest, RequestId};

/// The lock requests that are not answered yet, with their replies. The gate refers to them by id.
#[derive(Default)]
pub struct Requests {
    /// The last id that was given out.
    last: u64,
    open: HashMap<RequestId, (LockRequest, Reply<()>)>,
}

impl Requests {
    pub fn add(&mut self, request: LockRequest, reply: Reply<()>) -> RequestId {
        self.last += 1;
        let id = RequestId(self.last);
        self.open.insert(id, (request, reply));
        id
    }

    pub fn find(&self, id: RequestId) -> Option<LockRequest> {
        self.open.get(&id).map(|(request, _)| *request)
    }

    pub fn take(&mut self, id: RequestId) -> Option<(LockRequest, Reply<()>)> {
        self.open.remove(&id)
    }
}
