// Runs the operations of one row, and collects its figures.

package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

var quickRedial = []grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{
	Backoff: backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1, MaxDelay: 50 * time.Millisecond}, MinConnectTimeout: 20 * time.Second})}

// A meter collects the figures of one row on one store. Wrong answers count as errors.
type meter struct {
	ctx     context.Context // ends with the row
	cancel  func()
	cluster *cluster

	mu      sync.Mutex
	times   []time.Duration
	errors  int
	notes   []string
	took    time.Duration
	used    usage
	isPaced bool // the rate is set by the load, so only the CPU is compared
}

func newMeter(c *cluster) *meter {
	ctx, cancel := context.WithCancel(context.Background())
	return &meter{ctx: ctx, cancel: cancel, cluster: c}
}

func wrong(format string, args ...any) error { return fmt.Errorf("WRONG "+format, args...) }

func (m *meter) note(format string, args ...any) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.notes = append(m.notes, fmt.Sprintf(format, args...))
}

func (m *meter) fail(err error) {
	if err == nil || m.ctx.Err() != nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.errors++; m.errors == 1 {
		m.notes = append(m.notes, fmt.Sprintf("%.170s", err))
	}
}

func (m *meter) guard(run func()) {
	defer func() {
		if reason := recover(); reason != nil {
			m.fail(fmt.Errorf("ABORTED %v", reason))
		}
	}()
	run()
}

func (m *meter) record(began time.Time, err error) {
	if m.fail(err); err == nil {
		took := time.Since(began)
		m.mu.Lock()
		defer m.mu.Unlock()
		m.times = append(m.times, took)
	}
}

// measure charges what the servers use during run to the recorded operations.
func (m *meter) measure(run func()) {
	before, device, began, peak := m.cluster.usage(), deviceBytes(), time.Now(), int64(0)
	stop := m.every(100*time.Millisecond, func() { peak = max(peak, m.cluster.usage().rss) })
	m.guard(run)
	m.took = time.Since(began)
	stop()
	after := m.cluster.usage()
	m.used = usage{after.cpu - before.cpu, after.disk - before.disk, max(peak, after.rss)}
	// Linux charges a process a whole folio for one dirty block, and the device counts other processes too.
	if device > 0 {
		m.used.disk = min(m.used.disk, deviceBytes()-device)
	}
}

func (m *meter) every(pause time.Duration, run func()) (stop func()) {
	ctx, cancel := context.WithCancel(m.ctx)
	var done sync.WaitGroup
	done.Go(func() {
		for ticks := time.Tick(pause); ctx.Err() == nil; {
			select {
			case <-ticks:
				m.guard(run)
			case <-ctx.Done():
			}
		}
	})
	return func() { cancel(); done.Wait() }
}

// bystander writes a key ten times a second, and notes its slowest write.
func (m *meter) bystander(node int) (stop func()) {
	var slowest time.Duration
	end := m.every(100*time.Millisecond, func() {
		began := time.Now()
		_, err := m.cluster.at(node).Put(m.ctx, "bystander", "x")
		slowest = max(slowest, time.Since(began))
		m.fail(err)
	})
	return func() { end(); m.note("bystander's slowest put %d ms", slowest.Milliseconds()) }
}

func (m *meter) parallel(callers int, run func(caller int)) {
	var done sync.WaitGroup
	for caller := range callers {
		done.Go(func() { m.guard(func() { run(caller) }) })
	}
	done.Wait()
}

// share runs the jobs 0 to total-1 on some callers.
func (m *meter) share(callers, total int, run func(job int)) {
	var next atomic.Int64
	m.parallel(callers, func(int) {
		for job := int(next.Add(1)) - 1; job < total; job = int(next.Add(1)) - 1 {
			run(job)
		}
	})
}

// loop lets each caller repeat an operation for the length of a row.
func (m *meter) loop(callers int, op func(caller, turn int) error) {
	end := time.Now().Add(*span)
	m.parallel(callers, func(caller int) {
		for turn := 0; turn == 0 || time.Now().Before(end); turn++ {
			m.record(time.Now(), op(caller, turn))
		}
	})
}

func (m *meter) timed(callers int, op func(caller, turn int) error) {
	m.measure(func() { m.loop(callers, op) })
}

func (m *meter) counted(callers, total int, op func(job int) error) {
	m.measure(func() { m.share(callers, total, func(job int) { m.record(time.Now(), op(job)) }) })
}

// until waits for a counter to reach its goal.
func (m *meter) until(counter *atomic.Int64, goal int64, what string) {
	for end := time.Now().Add(time.Minute); counter.Load() < goal && time.Now().Before(end); {
		time.Sleep(time.Millisecond)
	}
	if counter.Load() != goal {
		m.fail(wrong("%d of %d %s", counter.Load(), goal, what))
	}
}

func (m *meter) rate() float64 { return float64(len(m.times)) / max(m.took, time.Nanosecond).Seconds() }
func (m *meter) cpu() float64 {
	return float64(m.used.cpu.Microseconds()) / float64(max(1, len(m.times)))
}

// figures holds the result of one row on one store, as -json writes it.
type figures struct {
	Row       string  `json:"row"`
	Store     string  `json:"store"`
	Rate      float64 `json:"rate"`
	CPUMicros float64 `json:"cpu_us"`
	Errors    int     `json:"errors"`
	IsPaced   bool    `json:"is_paced"`
}

func (m *meter) figures(row, store string) figures {
	return figures{row, store, m.rate(), m.cpu(), m.errors, m.isPaced}
}

func (m *meter) String() string {
	var p99 time.Duration
	if slices.Sort(m.times); len(m.times) > 0 {
		p99 = m.times[len(m.times)*99/100]
	}
	return fmt.Sprintf("%10.1f %9.1f %6d %11.1f %10d %6d", m.rate(), p99.Seconds()*1000, m.errors, m.cpu(), m.used.disk/int64(max(1, len(m.times))), m.used.rss/1e6)
}

func (m *meter) against(etcd *meter) string {
	if len(m.times) == 0 || len(etcd.times) == 0 {
		return map[bool]string{true: " FAILS"}[m.errors > 0]
	}
	rate, cpu, verdict := m.rate()/etcd.rate(), etcd.cpu()/m.cpu(), ""
	worse := min(rate, cpu)
	if m.isPaced {
		worse = cpu
	}
	switch {
	case m.errors > 0:
		verdict = " FAILS"
	case worse < 1:
		verdict = " LOSES"
	case worse < 2:
		verdict = " <2x"
	}
	return fmt.Sprintf(" rate %.2fx CPU %.2fx%s", rate, cpu, verdict)
}
