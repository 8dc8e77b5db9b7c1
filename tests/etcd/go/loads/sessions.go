// Loads with leases, locks, and many watches or connections.

package main

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const longTTL = 900

// fillLeases grants leases until there are `total`.
func (m *meter) fillLeases(total int, each func(time.Time, error)) {
	c, mu := m.cluster, sync.Mutex{}
	m.share(384, total-len(c.leases), func(job int) {
		began := time.Now()
		lease, err := c.at(job).Grant(m.ctx, longTTL)
		if each(began, err); err == nil {
			mu.Lock()
			defer mu.Unlock()
			c.leases = append(c.leases, lease.ID)
		}
	})
}

func (m *meter) needLeases(total int) {
	m.fillLeases(total, func(_ time.Time, err error) { check(err) })
}

func grants(total int) load {
	return func(c *cluster, m *meter) { m.measure(func() { m.fillLeases(total, m.record) }) }
}

// keepAlives renews leases on some streams, each one at a time, at a rate or (with 0) as fast as possible.
func keepAlives(leases, streams, rate int, atLeader bool) load {
	return func(c *cluster, m *meter) {
		m.needLeases(leases)
		leader, _ := c.leader()
		m.isPaced = rate > 0
		began := time.Now()
		m.measure(func() {
			m.parallel(streams, func(caller int) {
				node := map[bool]int{true: leader, false: caller}[atLeader]
				stream := must(pb.NewLeaseClient(c.at(node).ActiveConnection()).LeaseKeepAlive(m.ctx))
				for job := caller; time.Since(began) < *span; job += streams {
					if rate > 0 {
						time.Sleep(time.Until(began.Add(time.Duration(job) * time.Second / time.Duration(rate))))
					}
					id, sent := int64(c.leases[job%leases]), time.Now()
					check(stream.Send(&pb.LeaseKeepAliveRequest{ID: id}))
					if answer := must(stream.Recv()); answer.ID != id || answer.TTL != longTTL {
						m.fail(wrong("keep-alive %v", answer))
					}
					m.record(sent, nil)
				}
			})
		})
	}
}

// expiry gives each key its own lease of 5 s. The latency is how late the key is deleted.
func expiry(total int) load {
	return func(c *cluster, m *meter) {
		due, gone := make([]atomic.Int64, total), atomic.Int64{}
		events := c.at(0).Watch(m.ctx, "ttl/", v3.WithPrefix(), v3.WithFilterPut())
		go func() {
			for answer := range events {
				for _, event := range answer.Events {
					at := time.Unix(0, due[must(strconv.Atoi(string(event.Kv.Key[4:])))].Load())
					if time.Until(at) > 10*time.Millisecond {
						m.fail(wrong("expired %v early", time.Until(at)))
					}
					m.record(at, nil)
					gone.Add(1)
				}
			}
		}()
		m.isPaced = true
		m.measure(func() {
			m.share(192, total, func(job int) {
				due[job].Store(time.Now().Add(5 * time.Second).UnixNano())
				must(c.at(job).Put(m.ctx, fmt.Sprint("ttl/", job), "x", v3.WithLease(must(c.at(job).Grant(m.ctx, 5)).ID)))
			})
			m.until(&gone, int64(total), "keys expired")
		})
	}
}

// failover measures from the leader's death to the next write, and checks that no lease is lost.
func failover(leases int) load {
	return func(c *cluster, m *meter) {
		m.needLeases(leases)
		leader, _ := c.leader()
		m.counted(1, 1, func(int) error {
			c.kill(leader, syscall.SIGKILL)
			retry(func(ctx context.Context) error {
				ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
				defer cancel()
				_, err := c.at(leader+1).Put(ctx, "bystander", "x")
				return err
			})
			return nil
		})
		c.start(leader)
		c.await(leader)
		if left := len(must(c.at(leader).Leases(m.ctx)).Leases); left != len(c.leases) {
			m.fail(wrong("%d of %d leases", left, len(c.leases)))
		}
	}
}

// locks passes one mutex around. The latency is that of a handover.
func locks(waiters int) load {
	return func(c *cluster, m *meter) {
		name := fmt.Sprint("lock-", waiters)
		mutex := func(i int) *concurrency.Mutex {
			return concurrency.NewMutex(must(concurrency.NewSession(c.at(i), concurrency.WithTTL(longTTL), concurrency.WithContext(m.ctx))), name)
		}
		gate := mutex(0)
		check(gate.Lock(m.ctx))
		var holders, released atomic.Int64
		var isOver atomic.Bool
		var done sync.WaitGroup
		entering := make(chan int, 16) // Join a few at a time.
		done.Go(func() {
			m.parallel(waiters, func(i int) {
				entering <- i
				own := mutex(i)
				<-entering
				for {
					if check(own.Lock(m.ctx)); isOver.Load() {
						return
					}
					if holders.Add(1) != 1 {
						m.fail(wrong("two holders"))
					}
					m.record(time.Unix(0, released.Load()), nil)
					time.Sleep(50 * time.Microsecond)
					released.Store(time.Now().UnixNano())
					holders.Add(-1)
					check(own.Unlock(m.ctx))
				}
			})
		})
		for int(must(c.at(0).Get(m.ctx, name+"/", v3.WithPrefix(), v3.WithCountOnly())).Count) <= waiters && m.errors == 0 {
			time.Sleep(50 * time.Millisecond)
		}
		m.settle()
		m.measure(func() {
			released.Store(time.Now().UnixNano())
			check(gate.Unlock(m.ctx))
			time.Sleep(*span)
			isOver.Store(true)
		})
		m.cancel()
		done.Wait()
	}
}

// settle waits up to 1.5 s for the servers to become idle.
func (m *meter) settle() {
	for range 10 {
		before := m.cluster.usage().cpu
		if time.Sleep(150 * time.Millisecond); m.cluster.usage().cpu-before < 12*time.Millisecond {
			return
		}
	}
}

// A crowd is many watches on single keys, whose values begin with the time at which they were sent.
type crowd struct {
	created, events, ended atomic.Int64
}

// open makes a connection with one stream, and watches the keys on it.
func (w *crowd) open(m *meter, node int, from int64, keys []string) error {
	conn := must(grpc.NewClient("passthrough:///"+address(node%3), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithReadBufferSize(4096), grpc.WithWriteBufferSize(1024)))
	context.AfterFunc(m.ctx, func() { conn.Close() })
	limit := time.AfterFunc(10*time.Second, func() { conn.Close() })
	stream, err := pb.NewWatchClient(conn).Watch(m.ctx)
	if limit.Stop(); err != nil {
		conn.Close()
		return err
	}
	go m.guard(func() {
		for versions := map[int64]int64{}; ; {
			answer, err := stream.Recv()
			if err == nil && answer.Canceled {
				err = fmt.Errorf("cancelled: %v", answer)
			}
			if m.fail(err); err != nil {
				w.ended.Add(1)
				w.created.Add(1)
				return
			}
			if answer.Created {
				w.created.Add(1)
			}
			for _, event := range answer.Events {
				if versions[answer.WatchId]++; versions[answer.WatchId] != event.Kv.Version || string(event.Kv.Key) != keys[answer.WatchId] {
					m.fail(wrong("event of %s", event.Kv.Key))
				}
				m.record(time.Unix(0, must(strconv.ParseInt(string(event.Kv.Value[:19]), 10, 64))), nil)
				w.events.Add(1)
			}
		}
	})
	for _, key := range keys {
		stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key), StartRevision: from}}})
	}
	return nil
}

// spread opens the watches on 100 connections.
func (w *crowd) spread(m *meter, watchers int, from int64, key func(int) string) {
	m.parallel(100, func(conn int) {
		var keys []string
		for i := conn; i < watchers; i += 100 {
			keys = append(keys, key(i))
		}
		check(w.open(m, conn, from, keys))
	})
	m.until(&w.created, int64(watchers), "watches")
}

func stamp() string { return fmt.Sprint(time.Now().UnixNano()) + noise[:237] }

// fanOut has one writer, which waits until all watchers have the event.
func fanOut(watchers int) load {
	return func(c *cluster, m *meter) {
		w, key := &crowd{}, fmt.Sprint("fan-", watchers)
		w.spread(m, watchers, 0, func(int) string { return key })
		m.measure(func() {
			for turn, end := 1, time.Now().Add(*span); time.Now().Before(end); turn++ {
				must(c.at(turn).Put(m.ctx, key, stamp()))
				m.until(&w.events, int64(turn*watchers), "events")
			}
		})
	}
}

func ownKeys(watchers int) load {
	return func(c *cluster, m *meter) {
		w, key := &crowd{}, func(i int) string { return fmt.Sprint("own-", watchers, "/", i) }
		w.spread(m, watchers, 0, key)
		m.measure(func() {
			m.share(64, 5000, func(job int) { must(c.at(job).Put(m.ctx, key(job%watchers), stamp())) })
			m.until(&w.events, 5000, "events")
		})
	}
}

// resume brings back watchers of quiet keys, as after a node's restart. Each has one event behind many changes of others.
func resume(watchers, changes int) load {
	return func(c *cluster, m *meter) {
		w, key := &crowd{}, func(i int) string { return fmt.Sprint("resume-", watchers, "/", i%100) }
		revision := m.set(others).churn(m, 0, changes)
		m.share(100, 100, func(i int) { must(c.at(i).Put(m.ctx, key(i), stamp())) })
		defer m.bystander(0)()
		m.measure(func() {
			w.spread(m, watchers, revision+1, key)
			m.until(&w.events, int64(watchers), "events")
		})
	}
}

// connections connects watchers to the leader, and sends them one event. etcd's Go client connects to every endpoint, so
// this is what each node of a cluster with that many clients holds.
func connections(total int) load {
	return func(c *cluster, m *meter) {
		w, key, opened, isFull := &crowd{}, fmt.Sprint("conn-", total), atomic.Int64{}, atomic.Bool{}
		leader, term := c.leader()
		calm := func(phase string) {
			if _, now := c.leader(); now != term {
				m.fail(fmt.Errorf("an election"))
				m.note("while clients %s", phase)
				term = now
			}
		}
		m.measure(func() {
			m.share(64, total, func(int) {
				if isFull.Load() {
					return
				}
				if err := w.open(m, leader, 0, []string{key}); err != nil {
					isFull.Store(true)
					m.fail(err)
				} else {
					opened.Add(1)
				}
			})
			m.until(&w.created, opened.Load(), "watches")
			calm("connected")
			must(c.at(0).Put(m.ctx, key, stamp()))
			m.until(&w.events, opened.Load()-w.ended.Load(), "events")
		})
		m.note("%d served", w.events.Load())
		calm("got the event")
		m.cancel()
		m.settle()
		calm("left")
	}
}
