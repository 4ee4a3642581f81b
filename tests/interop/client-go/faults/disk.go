package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
)

// releaseScript thaws and unmounts a directory when its input ends, so it also does after this program was killed.
const releaseScript = `trap '' HUP INT TERM PIPE
read -r _
while mountpoint -q "$1"; do
  fsfreeze --unfreeze "$1" 2>/dev/null
  umount "$1" 2>/dev/null || umount --lazy "$1" || exit
done`

// disk is an ext4 filesystem on a loop device. No other filesystem is ever frozen.
// Its image is in memory, because six servers that sync one shared disk through loop devices stall without any fault.
type disk struct {
	dir     string
	release *exec.Cmd
	input   io.Closer
}

func execute(program string, arguments ...string) error {
	command := exec.Command(program, arguments...)
	// The terminal's SIGINT must not leave a mount or a freeze half done.
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if output, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s %v: %w: %s", program, arguments, err, bytes.TrimSpace(output))
	}
	return nil
}

// mountDisk creates the directory, mounts a tmpfs for the image on it, and the image on top of that.
func mountDisk(dir string) (_ *disk, err error) {
	if err := os.Mkdir(dir, 0o755); err != nil {
		return nil, err
	}
	d := &disk{dir: dir, release: exec.Command("sh", "-c", releaseScript, "release", dir)}
	d.release.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	d.release.Stderr = os.Stderr
	if d.input, err = d.release.StdinPipe(); err != nil {
		return nil, err
	}
	if err := d.release.Start(); err != nil {
		return nil, err
	}
	image := filepath.Join(dir, "image")
	for _, command := range [][]string{
		{"mount", "-t", "tmpfs", "tmpfs", dir},
		{"mkfs.ext4", "-q", "-T", "largefile", "-E", "lazy_itable_init=1,lazy_journal_init=1", image, "32G"},
		{"mount", "-o", "loop,noinit_itable", image, dir},
	} {
		if err := execute(command[0], command[1:]...); err != nil {
			return nil, errors.Join(err, d.unmount())
		}
	}
	return d, nil
}

// freeze makes every write wait until thaw.
func (d *disk) freeze() error {
	// For a plain directory, fsfreeze would freeze the filesystem that contains it.
	if err := execute("mountpoint", "-q", d.dir); err != nil {
		return err
	}
	return execute("fsfreeze", "--freeze", d.dir)
}

func (d *disk) thaw() error { return execute("fsfreeze", "--unfreeze", d.dir) }

func (d *disk) unmount() error {
	d.input.Close()
	if err := d.release.Wait(); err != nil {
		return fmt.Errorf("%s is still mounted (%w): run fsfreeze --unfreeze and umount on it", d.dir, err)
	}
	return nil
}
