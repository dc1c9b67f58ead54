//! A simulation of the backup: the real claims, sessions, jobs and restores, on a storage in memory, with a cluster and
//! a clock of its own. A fault can inject at any request to the storage.

mod blocks;
mod cluster;
mod damage;
mod kept;
mod schedules;
mod storage;
mod world;
