// Loads that read and write keys as Kubernetes does.

package main

import (
	"crypto/rand"
	"fmt"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	v3 "go.etcd.io/etcd/client/v3"
)

const page = 500

var noise = func() string {
	bytes := make([]byte, 2<<20)
	rand.Read(bytes)
	return string(bytes)
}()

// A set is a prefix full of objects. Each value follows from the key's number and version, so any answer can be checked.
type set struct {
	prefix              string
	count, size         int
	revisions, versions []int64
}

// A shape names a set, which is written when a row first needs it.
type shape struct{ count, size int }

func (s *set) key(i int) string { return fmt.Sprintf("%sns-%04d/object-%07d", s.prefix, i/100, i) }

func (s *set) value(i int, version int64) string {
	return noise[(i*131+int(version)*7919)%(1<<20):][:s.size]
}

func (s *set) verify(kv *mvccpb.KeyValue) (number int, err error) {
	for _, digit := range kv.Key[len(kv.Key)-7:] {
		number = number*10 + int(digit-'0')
	}
	if string(kv.Value) != s.value(number, kv.Version) {
		err = wrong("value of %s", kv.Key)
	}
	return number, err
}

func (m *meter) set(of shape) *set {
	c, prefix := m.cluster, fmt.Sprintf("/registry/%dx%d/", of.count, of.size)
	if c.sets[prefix] == nil {
		s := &set{prefix, of.count, of.size, make([]int64, of.count), make([]int64, of.count)}
		batch := min(100, max(1, 500_000/s.size))
		m.share(8, (s.count+batch-1)/batch, func(job int) { check(s.putAll(m, job, job*batch, min(s.count, (job+1)*batch))) })
		c.sets[prefix] = s
		m.parallel(3, func(i int) { c.await(i) })
		m.settle()
	}
	return c.sets[prefix]
}

func (s *set) putAll(m *meter, node, from, to int) error {
	var puts []v3.Op
	for i := from; i < to; i++ {
		puts = append(puts, v3.OpPut(s.key(i), s.value(i, s.versions[i]+1)))
	}
	answer, err := m.cluster.at(node).Txn(m.ctx).Then(puts...).Commit()
	for i := from; i < to && err == nil; i++ {
		s.revisions[i], s.versions[i] = answer.Header.Revision, s.versions[i]+1
	}
	return err
}

// own picks a key that no other caller picks.
func (s *set) own(callers, caller, turn int) int { return turn*7919%(s.count/callers)*callers + caller }

// update writes as the Kubernetes API server does.
func (s *set) update(m *meter, node, i int) error {
	key, known := s.key(i), s.revisions[i]
	answer, err := m.cluster.at(node).Txn(m.ctx).If(v3.Compare(v3.ModRevision(key), "=", known)).
		Then(v3.OpPut(key, s.value(i, s.versions[i]+1))).Else(v3.OpGet(key)).Commit()
	switch {
	case err != nil:
		s.revisions[i] = -1
	case answer.Succeeded:
		s.revisions[i], s.versions[i] = answer.Header.Revision, s.versions[i]+1
	case known == -1: // An earlier outcome was unknown.
		kv := answer.Responses[0].GetResponseRange().Kvs[0]
		s.revisions[i], s.versions[i] = kv.ModRevision, kv.Version
		return s.update(m, node, i)
	default:
		return wrong("conflict on %s", key)
	}
	return err
}

// churn changes `total` keys in batches, through one node, and returns the revision from before.
func (s *set) churn(m *meter, node, total int) int64 {
	before := m.cluster.await(node)
	for ; total > 0; total -= s.count {
		m.share(8, min(total, s.count)/50, func(job int) { check(s.putAll(m, node, job*50, job*50+50)) })
	}
	m.settle()
	return before
}

func (s *set) get(m *meter, node, i int, revision int64) error {
	answer, err := m.cluster.at(node).Get(m.ctx, s.key(i), v3.WithRev(revision))
	if err != nil {
		return err
	}
	if len(answer.Kvs) != 1 || revision > 0 && answer.Kvs[0].ModRevision > revision || revision == 0 && answer.Kvs[0].ModRevision < s.revisions[i] {
		return wrong("revision of %s", s.key(i))
	}
	_, err = s.verify(answer.Kvs[0])
	return err
}

func (s *set) page(m *meter, node, from, limit int, revision int64) error {
	answer, err := m.cluster.at(node).Get(m.ctx, s.key(from), v3.WithRange(v3.GetPrefixRangeEnd(s.prefix)), v3.WithLimit(int64(limit)), v3.WithRev(revision))
	if err != nil {
		return err
	}
	if left := s.count - from; int(answer.Count) != left || len(answer.Kvs) != min(limit, left) || answer.More != (left > limit) {
		return wrong("count %d and %d pairs, where %d are left", answer.Count, len(answer.Kvs), left)
	}
	for place, kv := range answer.Kvs {
		if i, err := s.verify(kv); err != nil || i != from+place || kv.ModRevision > revision {
			return wrong("pair %s", kv.Key)
		}
	}
	return nil
}

// follow checks the events after a revision, and keeps the last one's revision in `seen`.
func (s *set) follow(m *meter, client *v3.Client, after int64, seen *atomic.Int64, each func()) error {
	versions := map[int]int64{}
	for answer := range client.Watch(m.ctx, s.prefix, v3.WithPrefix(), v3.WithRev(after+1), v3.WithPrevKV()) {
		if answer.Err() != nil {
			return fmt.Errorf("watch: %w", answer.Err())
		}
		for _, event := range answer.Events {
			i, err := s.verify(event.Kv)
			if err == nil && event.PrevKv != nil {
				_, err = s.verify(event.PrevKv)
			}
			if err != nil || event.PrevKv == nil || event.Kv.ModRevision < after || versions[i] != 0 && versions[i] != event.Kv.Version-1 {
				return wrong("event of %s (has prev_kv: %v)", event.Kv.Key, event.PrevKv != nil)
			}
			versions[i], after = event.Kv.Version, event.Kv.ModRevision
			each()
		}
		seen.Store(after)
	}
	return nil
}

// watched starts watchers with prev_kv. The result waits until they have caught up or failed.
func (s *set) watched(m *meter, watchers int, after int64, each func()) (wait func()) {
	seen, ended := make([]atomic.Int64, watchers), make([]atomic.Bool, watchers)
	for i := range watchers {
		go func() {
			client := dial(i)
			defer client.Close()
			m.fail(s.follow(m, client, after, &seen[i], each))
			ended[i].Store(true)
		}()
	}
	return func() {
		last, end := int64(0), time.Now().Add(time.Minute)
		for _, revision := range s.revisions {
			last = max(last, revision)
		}
		for i := range seen {
			for ; seen[i].Load() < last && !ended[i].Load(); time.Sleep(time.Millisecond) {
				if time.Now().After(end) {
					m.fail(fmt.Errorf("a watcher is at %d of %d after a minute", seen[i].Load(), last))
					break
				}
			}
		}
	}
}

type load = func(*cluster, *meter)

func updates(of shape, callers, watchers int) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		wait := s.watched(m, watchers, c.await(0), func() {})
		m.measure(func() {
			m.loop(callers, func(caller, turn int) error { return s.update(m, caller, s.own(callers, caller, turn)) })
			wait()
		})
	}
}

// puts overwrites keys without a condition.
func puts(of shape, callers int) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		m.timed(callers, func(caller, turn int) error {
			i := s.own(callers, caller, turn)
			answer, err := c.at(caller).Put(m.ctx, s.key(i), s.value(i, s.versions[i]+1))
			if err == nil {
				s.revisions[i], s.versions[i] = answer.Header.Revision, s.versions[i]+1
			}
			return err
		})
	}
}

// overwrite updates half of a set, which spans at least one snapshot.
func overwrite(of shape) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		m.counted(64, s.count/2, func(job int) error { return s.update(m, job, 2*job) })
	}
}

func compacting(of shape) load {
	return func(c *cluster, m *meter) {
		m.set(of)
		defer m.every(*span/4, func() { c.at(0).Compact(m.ctx, c.await(0)) })()
		before := c.await(0)
		updates(of, 64, 0)(c, m)
		if m.set(of).get(m, 0, 0, before) == nil {
			m.note("nothing was compacted")
		}
	}
}

func gets(of shape, callers int) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		m.timed(callers, func(caller, turn int) error { return s.get(m, caller, s.own(callers, caller, turn), 0) })
	}
}

var others = shape{1000, 100}

// oldGets reads keys at a revision after which other keys have changed.
func oldGets(of shape, changes int) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		revision := m.set(others).churn(m, 0, changes)
		m.timed(16, func(caller, turn int) error { return s.get(m, caller, s.own(16, caller, turn), revision) })
	}
}

// pages reads 20 evenly spread pages of a list, after `changes` of its keys have changed.
func pages(of shape, changes int) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		revision := s.churn(m, 0, changes)
		m.counted(2, 20, func(job int) error { return s.page(m, job, job*s.count/20, page, revision) })
		m.note("the whole list: %.2f s of CPU", m.cpu()*float64(s.count/page)/1e6)
	}
}

func wholeList(of shape) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		revision := c.await(0)
		m.counted(1, 3, func(job int) error { return s.page(m, job, 0, s.count, revision) })
	}
}

func ranges(of shape, total, pairs int, options ...v3.OpOption) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		m.counted(2, total, func(job int) error {
			answer, err := c.at(job).Get(m.ctx, s.prefix, append([]v3.OpOption{v3.WithPrefix()}, options...)...)
			if err == nil && (int(answer.Count) != s.count || len(answer.Kvs) != pairs) {
				return wrong("count %d and %d pairs", answer.Count, len(answer.Kvs))
			}
			return err
		})
	}
}

// listInTxn reads a prefix in a transaction, which is how programs read several prefixes at one revision.
func listInTxn(of shape) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		m.counted(1, 3, func(job int) error {
			answer, err := c.at(job).Txn(m.ctx).Then(v3.OpGet(s.prefix, v3.WithPrefix()), v3.OpGet("none")).Commit()
			if err == nil && len(answer.Responses[0].GetResponseRange().Kvs) != s.count {
				return wrong("number of pairs")
			}
			return err
		})
	}
}

// aging updates at a steady rate for -age. Then it lists and watches from the revision at which it began.
func aging(of shape) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		revision, began, isLost := c.await(0), time.Now(), atomic.Bool{}
		stop := m.every(time.Second, func() {
			if err := s.page(m, 0, s.count-1, 1, revision); err != nil && !isLost.Swap(true) {
				m.fail(fmt.Errorf("after %.0f s and %d updates: %w", time.Since(began).Seconds(), c.await(0)-revision, err))
			}
		})
		m.isPaced = true
		m.measure(func() {
			m.parallel(50, func(caller int) {
				for turn := 0; time.Since(began) < *age && !isLost.Load(); turn++ {
					time.Sleep(time.Until(began.Add(time.Duration(turn*50+caller) * time.Second / time.Duration(*ageRate))))
					m.record(time.Now(), s.update(m, caller, s.own(50, caller, turn)))
				}
			})
		})
		stop()
		for from := 0; from < s.count; from += page {
			m.fail(s.page(m, from, from, page, revision))
		}
		s.watched(m, 1, revision, func() {})()
	}
}

// replay lets three watchers catch up with some changes.
func replay(of shape, changes int) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		revision := s.churn(m, 0, changes)
		defer m.bystander(0)()
		began := time.Now()
		m.measure(func() { s.watched(m, 3, revision, func() { m.record(began, nil) })() })
		if len(m.times) != 3*changes {
			m.fail(wrong("%d events of %d", len(m.times), 3*changes))
		}
	}
}

// comeBack measures a follower from its start to a linearizable read, after it has missed some changes.
func comeBack(of shape, changes int) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		leader, _ := c.leader()
		follower := (leader + 1) % 3
		c.kill(follower, syscall.SIGKILL)
		s.churn(m, leader, changes)
		defer m.bystander(leader)()
		m.counted(1, 1, func(int) error {
			c.start(follower)
			c.await(follower)
			return s.get(m, follower, max(0, changes-1), 0)
		})
	}
}

func countInTxn(of shape) load {
	return func(c *cluster, m *meter) {
		s := m.set(of)
		m.counted(2, 20, func(job int) error {
			answer, err := c.at(job).Txn(m.ctx).Then(v3.OpGet(s.prefix, v3.WithPrefix(), v3.WithCountOnly())).Commit()
			if err == nil && int(answer.Responses[0].GetResponseRange().Count) != s.count {
				return wrong("count")
			}
			return err
		})
	}
}
