// Starts and stops the members of one mix, on loopback.
package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"
)

type member struct {
	url, group, log string
	process         *exec.Cmd
	ended           chan struct{}
}

// A UDP socket reserves the TCP port of the same number, also against other runs of this program.
var reservations sync.Map

// freeURL has a port below those of outgoing connections, which no other mix gets.
func freeURL() string {
	for {
		address := fmt.Sprintf("127.0.0.1:%d", 10_000+rand.IntN(22_000))
		reservation, err := net.ListenPacket("udp", address)
		if err != nil {
			continue
		}
		reservations.Store(address, reservation)
		if listener, err := net.Listen("tcp", address); err == nil && listener.Close() == nil {
			return "http://" + address
		}
	}
}

// startMembers returns those that have started, even with an error.
func startMembers(groups *groups, m mix, program, dir string) (members []*member, err error) {
	var peers, cluster []string
	for number := range m.members {
		peers = append(peers, freeURL())
		cluster = append(cluster, fmt.Sprintf("m%d=%s", number, peers[number]))
	}
	for number, peer := range peers {
		name := fmt.Sprintf("m%d", number)
		one := &member{url: freeURL(), log: filepath.Join(dir, name+".log"), ended: make(chan struct{})}
		if one.group, err = groups.create(m.limitMiB); err != nil {
			return members, err
		}
		var command []string
		if m.syncMillis > 0 {
			delay := fmt.Sprintf("inject=fsync,fdatasync:delay_enter=%d", 1000*m.syncMillis)
			command = []string{"strace", "-f", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e", delay}
		}
		command = append(command, "sh", "-c", `echo $$ >"$0/cgroup.procs" && log=$1 && shift && exec "$@" >"$log" 2>&1`,
			one.group, one.log, program, "--name", name, "--data-dir", filepath.Join(dir, name),
			"--listen-client-urls", one.url, "--advertise-client-urls", one.url, "--listen-peer-urls", peer,
			"--initial-advertise-peer-urls", peer, "--initial-cluster", strings.Join(cluster, ","))
		if m.netThreads > 0 {
			command = append(command, fmt.Sprint("--daymark-net-threads=", m.netThreads))
		}
		if m.cores > 0 {
			command = append(command, fmt.Sprint("--daymark-cores=", m.cores))
		}
		one.process = exec.Command(command[0], command[1:]...)
		one.process.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		if err := one.process.Start(); err != nil {
			return members, errors.Join(err, os.Remove(one.group))
		}
		go func() {
			_ = one.process.Wait()
			close(one.ended)
		}()
		members = append(members, one)
	}
	return members, nil
}

func (m *member) signal(signal syscall.Signal) {
	select {
	case <-m.ended:
	default:
		_ = syscall.Kill(-m.process.Process.Pid, signal)
	}
}

// anonymousMiB is the memory that the kernel cannot take back.
func (m *member) anonymousMiB() int {
	return counter(m.group, "memory.stat", "anon", "rss") >> 20
}

// lastLines returns the end of the log, without the lines about slow requests.
func (m *member) lastLines() string {
	log, _ := os.ReadFile(m.log)
	var lines []string
	for line := range strings.Lines(string(log)) {
		if !strings.Contains(line, "request stats") && !strings.Contains(line, "took too long") {
			lines = append(lines, fmt.Sprintf("\n      %s: %.250s", filepath.Base(m.log), strings.TrimSpace(line)))
		}
	}
	return strings.Join(lines[max(0, len(lines)-6):], "")
}

// death says why the member has ended, if it has.
func (m *member) death() error {
	if counter(m.group, "memory.oom_control", "oom_kill")+counter(m.group, "memory.events", "oom_kill") > 0 {
		return fmt.Errorf("%w: the kernel has killed a member", errBroken)
	}
	select {
	case <-m.ended:
		log, _ := os.ReadFile(m.log)
		return fmt.Errorf("%w: a member has ended with %v: %s", errBroken, m.process.ProcessState, log[max(0, len(log)-1000):])
	default:
		return nil
	}
}

func (m *member) stop() {
	m.signal(syscall.SIGKILL)
	<-m.ended
	// Under strace, the member may outlive the process that was started.
	for errors.Is(os.Remove(m.group), syscall.EBUSY) {
		time.Sleep(20 * time.Millisecond)
	}
}
