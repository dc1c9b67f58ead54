# The tests of pjdfstest that do not pass on the mount, and why. `*` stands for any characters.
# Each test that is named here has to have that outcome, and every other test has to pass.

fail:
  - reason: The mount keeps no devices, so mknod gives EPERM.
    tests:
      - "*::block"
      - "*::char"

  - reason: A pipe or a socket stays on its node and has only one name, so link gives EPERM.
    tests:
      - link::changed_ctime_success::fifo
      - link::changed_ctime_success::socket
      - link::remove_link::fifo
      - link::remove_link::socket
      - link::share_metadata::fifo
      - link::share_metadata::socket
      - rename::to_multiply_linked::fifo
      - rename::to_multiply_linked::socket
      # These make a second link to look at the file afterwards.
      - rename::preserve_metadata::fifo
      - rename::preserve_metadata::socket
      - unlink::unchanged_ctime_failed::fifo
      - unlink::unchanged_ctime_failed::socket
      - unlink::update_ctime_success::fifo
      - unlink::update_ctime_success::socket

  - reason: The time of the last access is not kept, so stat does not show the one that was set.
    tests:
      - utimensat::changes_timestamps::*
      - utimensat::follow_symlink
      - utimensat::subsecond
      - utimensat::utime_omit
      - utimensat::y2038

not run:
  - reason: They would remount the file system read-only, which the configuration here does not allow.
    tests:
      - "*::erofs_*"

  - reason: The C library knows no limit of hard links for a FUSE file system.
    tests:
      - link::link_count_max
