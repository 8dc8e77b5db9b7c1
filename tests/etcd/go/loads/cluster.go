// Starts three servers of one store, and reads what they use.

package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"time"
	"unsafe"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	v3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

type cluster struct {
	kind, dir string
	clients   [3]*v3.Client // one for each node
	sets      map[string]*set
	leases    []v3.LeaseID

	mu    sync.Mutex
	nodes [3]*exec.Cmd
	ended usage // of the processes that were killed
}

type usage struct {
	cpu       time.Duration
	disk, rss int64
}

func binaryOf(kind string) string { return os.Getenv(strings.ToUpper(kind)) }
func port(node int) int           { return 18400 + 10*node }
func address(node int) string     { return fmt.Sprint("127.0.0.1:", port(node)) }
func peer(node int) string        { return fmt.Sprint("127.0.0.1:", port(node)+1) }

func dial(node int) *v3.Client {
	return must(v3.New(v3.Config{Endpoints: []string{address(node % 3)}, Logger: zap.NewNop(), DialOptions: quickRedial}))
}

func startCluster(kind, dir string) *cluster {
	c := &cluster{kind: kind, dir: dir, sets: map[string]*set{}}
	for i := range 3 {
		c.start(i)
	}
	for i := range 3 {
		c.clients[i] = dial(i)
		c.await(i)
	}
	retry(func(ctx context.Context) error {
		list, err := c.at(0).MemberList(ctx)
		if err != nil {
			return err
		}
		for _, member := range list.Members {
			if member.IsLearner || len(list.Members) < 3 {
				return fmt.Errorf("not three voters")
			}
		}
		return nil
	})
	return c
}

// at spreads callers over the nodes, as etcd's clients do.
func (c *cluster) at(caller int) *v3.Client { return c.clients[caller%3] }

func (c *cluster) start(i int) {
	line := fmt.Sprintf("serve --node-name n%d --data-dir n%d --bind-addr %s --rpc-port %d --metrics-port %d --bootstrap-expect 3 --retry-join %s,%s,%s %s",
		i, i, peer(i), port(i), port(i)+2, peer(0), peer(1), peer(2), *mokvFlags)
	if c.kind == "etcd" {
		line = fmt.Sprintf("--name n%[1]d --data-dir n%[1]d --listen-client-urls http://%[2]s --advertise-client-urls http://%[2]s "+
			"--listen-peer-urls http://%[3]s --initial-advertise-peer-urls http://%[3]s --initial-cluster n0=http://%s,n1=http://%s,n2=http://%s "+
			"--logger zap --log-level error --quota-backend-bytes 8589934592", i, address(i), peer(i), peer(0), peer(1), peer(2))
	}
	log := must(os.OpenFile(fmt.Sprintf("%s/n%d.log", c.dir, i), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644))
	defer log.Close()
	node := exec.Command(binaryOf(c.kind), strings.Fields(line)...)
	node.Dir, node.Stdout, node.Stderr, node.Env = c.dir, log, log, []string{"HOME=."}
	node.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(node.Start())
	c.mu.Lock()
	defer c.mu.Unlock()
	c.nodes[i] = node
}

func (c *cluster) kill(i int, signal syscall.Signal) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if node := c.nodes[i]; node != nil {
		used := usageOf(node.Process.Pid)
		c.ended.cpu, c.ended.disk = c.ended.cpu+used.cpu, c.ended.disk+used.disk
		node.Process.Signal(signal)
		node.Wait()
		c.nodes[i] = nil
	}
}

func (c *cluster) stop() {
	for i := range 3 {
		c.clients[i].Close()
		c.kill(i, syscall.SIGKILL)
		os.RemoveAll(fmt.Sprintf("%s/n%d", c.dir, i))
	}
}

func retry(try func(context.Context) error) {
	var err error
	for end := time.Now().Add(2 * time.Minute); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		err = try(ctx)
		cancel()
		if err == nil {
			return
		}
	}
	panic(err)
}

// await returns the revision, once the node serves a linearizable read.
func (c *cluster) await(i int) (revision int64) {
	retry(func(ctx context.Context) error {
		answer, err := c.at(i).Get(ctx, "none")
		if err == nil {
			revision = answer.Header.Revision
		}
		return err
	})
	return revision
}

func (c *cluster) leader() (node int, term uint64) {
	retry(func(ctx context.Context) error {
		for i := range 3 {
			if status, err := pb.NewMaintenanceClient(c.at(i).ActiveConnection()).Status(ctx, &pb.StatusRequest{}); err == nil && status.Leader == status.Header.MemberId {
				node, term = i, status.RaftTerm
				return nil
			}
		}
		return fmt.Errorf("no leader")
	})
	return node, term
}

func (c *cluster) usage() usage {
	c.mu.Lock()
	defer c.mu.Unlock()
	sum := c.ended
	for _, node := range c.nodes {
		if node != nil {
			used := usageOf(node.Process.Pid)
			sum = usage{sum.cpu + used.cpu, sum.disk + used.disk, max(sum.rss, used.rss)}
		}
	}
	return sum
}

func usageOf(pid int) usage {
	field := func(file, name string) (number int64) {
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, file))
		_, rest, _ := strings.Cut(string(text), "\n"+name+":")
		fmt.Sscan(rest, &number)
		return number
	}
	var cpu syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(^pid<<3|2), uintptr(unsafe.Pointer(&cpu)), 0) // the process's CPU clock
	return usage{time.Duration(cpu.Nano()), field("io", "write_bytes"), field("status", "VmRSS") << 10}
}

// deviceBytes returns what all processes have written to the data's device, or 0 if that is unknown.
func deviceBytes() (sectors int64) {
	var dir syscall.Stat_t
	check(syscall.Stat(*baseDir, &dir))
	text, _ := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", dir.Dev>>8&0xfff, dir.Dev&0xff|dir.Dev>>12&0xfff00))
	if fields := strings.Fields(string(text)); len(fields) > 6 {
		fmt.Sscan(fields[6], &sectors)
	}
	return sectors * 512
}
