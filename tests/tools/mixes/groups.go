// Control groups below the one of this process, so that its own limits hold for the members, too.
package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

type groups struct {
	own  string
	isV2 bool
	// Where this process has moved: in version 2, a group has either processes or children with limits.
	leaf string
}

// set writes a file of a group. It never creates one.
func set(group, name string, value any) error {
	file, err := os.OpenFile(filepath.Join(group, name), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = fmt.Fprint(file, value)
	return errors.Join(err, file.Close())
}

// words returns the words of a file, or none if it cannot be read.
func words(group, name string) []string {
	text, _ := os.ReadFile(filepath.Join(group, name))
	return strings.Fields(string(text))
}

// counter returns the number behind the first of the keys that a file has.
func counter(group, name string, keys ...string) int {
	all := words(group, name)
	for _, key := range keys {
		if at := slices.Index(all, key); at >= 0 {
			number, _ := strconv.Atoi(all[at+1])
			return number
		}
	}
	return 0
}

func openGroups() (*groups, error) {
	g := &groups{}
	for _, line := range words("/proc/self", "cgroup") {
		parts := strings.SplitN(line, ":", 3)
		if len(parts) == 3 && slices.Contains(strings.Split(parts[1], ","), "memory") {
			return &groups{own: filepath.Join("/sys/fs/cgroup/memory", parts[2])}, nil
		}
		if len(parts) == 3 && parts[1] == "" {
			g = &groups{own: filepath.Join("/sys/fs/cgroup", parts[2]), isV2: true}
		}
	}
	if !g.isV2 {
		return nil, errors.New("this process is in no control group for memory")
	}
	if slices.Contains(words(g.own, "cgroup.subtree_control"), "memory") {
		return g, nil
	}
	var err error
	if g.leaf, err = os.MkdirTemp(g.own, "mixes-"); err == nil {
		err = errors.Join(set(g.leaf, "cgroup.procs", os.Getpid()), set(g.own, "cgroup.subtree_control", "+memory"))
	}
	if err != nil {
		g.close()
		return nil, fmt.Errorf("%w; start this program by `systemd-run --scope -p Delegate=yes`", err)
	}
	return g, nil
}

func (g *groups) close() {
	if g.leaf != "" {
		_ = set(g.own, "cgroup.subtree_control", "-memory")
		_ = set(g.own, "cgroup.procs", os.Getpid())
		_ = os.Remove(g.leaf)
	}
}

// create makes a group with this limit and without swap.
func (g *groups) create(limitMiB int) (string, error) {
	group, err := os.MkdirTemp(g.own, "mixes-")
	if err != nil {
		return "", err
	}
	limit, swap, swapBytes := "memory.limit_in_bytes", "memory.memsw.limit_in_bytes", limitMiB<<20
	if g.isV2 {
		limit, swap, swapBytes = "memory.max", "memory.swap.max", 0
	}
	if err = set(group, limit, limitMiB<<20); err == nil {
		if err = set(group, swap, swapBytes); err == nil || errors.Is(err, fs.ErrNotExist) {
			return group, nil
		}
	}
	return "", errors.Join(err, os.Remove(group))
}
