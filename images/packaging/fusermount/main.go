// The fusermount3 of the container image. LiteFS mounts and unmounts only by running a program of that name, even as
// root (bazil.org/fuse, mount_linux.go). libfuse's program needs a C library, which the image lacks.
//
// This one has no privileges of its own, so it serves only a caller that may mount anyway. Never make it set-user-ID.
//
//	fusermount3 -o OPTIONS -- DIR    mounts, and sends the descriptor over the socket that _FUSE_COMMFD names
//	fusermount3 -u [-z] [--] DIR     unmounts
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
)

// UMOUNT_NOFOLLOW of umount2(2), which the package syscall lacks.
const noFollow = 8

// The options that are flags of mount(2). The kernel's FUSE reads the others, and refuses those that it does not know.
var mountFlags = map[string]uintptr{
	"ro": syscall.MS_RDONLY, "noexec": syscall.MS_NOEXEC, "noatime": syscall.MS_NOATIME,
	"nosuid": syscall.MS_NOSUID, "nodev": syscall.MS_NODEV, "rw": 0, "exec": 0,
}

func mount(dir, options string) error {
	socket, err := strconv.Atoi(os.Getenv("_FUSE_COMMFD"))
	if err != nil {
		return errors.New("_FUSE_COMMFD names no socket")
	}
	device, err := syscall.Open("/dev/fuse", syscall.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("cannot open /dev/fuse: %v; give the container --device /dev/fuse", err)
	}
	source, flags := "fuse", uintptr(syscall.MS_NOSUID|syscall.MS_NODEV)
	data := fmt.Sprintf("fd=%d,rootmode=%o,user_id=%d,group_id=%d", device, syscall.S_IFDIR, os.Getuid(), os.Getgid())
	for _, option := range strings.Split(options, ",") {
		if bit, isFlag := mountFlags[option]; isFlag {
			flags |= bit
		} else if name, isName := strings.CutPrefix(option, "fsname="); isName {
			source = name
		} else if option != "" {
			data += "," + option
		}
	}
	if err := syscall.Mount(source, dir, "fuse", flags, data); err != nil {
		return err
	}
	if err := syscall.Sendmsg(socket, []byte{0}, syscall.UnixRights(device), nil, 0); err != nil {
		// Nobody would serve this mount.
		_ = syscall.Unmount(dir, syscall.MNT_DETACH)
		return fmt.Errorf("cannot send the descriptor: %v", err)
	}
	return nil
}

func main() {
	options := flag.String("o", "", "the options of the mount")
	unmount := flag.Bool("u", false, "unmount")
	lazily := flag.Bool("z", false, "unmount lazily")
	flag.Parse()
	if flag.NArg() != 1 {
		flag.Usage()
		os.Exit(2)
	}
	dir, action := flag.Arg(0), "unmount"
	var err error
	switch {
	case *unmount && *lazily:
		err = syscall.Unmount(dir, noFollow|syscall.MNT_DETACH)
	case *unmount:
		err = syscall.Unmount(dir, noFollow)
	default:
		action, err = "mount on", mount(dir, *options)
	}
	if err == syscall.EPERM {
		err = fmt.Errorf("%v; run the container as root, with --cap-add SYS_ADMIN", err)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "fusermount3: cannot %s %s: %v\n", action, dir, err)
		os.Exit(1)
	}
}
