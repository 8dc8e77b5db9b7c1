// Runs the loads that people bring to etcd on three mökv nodes and on three etcd members, and compares them.
//
//	MOKV=... ETCD=... loads [-rows REGEXP] [-list]
//
// `make loads` runs it through tests/compare/etcd_loads.py, which repeats it and draws the plot.
//
// It moves into a network namespace of its own, so it needs root. Each group of rows gets new clusters with default
// settings, apart from etcd's quota of 8 GiB. The exit code is 1 if mökv had an error or a wrong answer.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"time"
)

var (
	rowsFlag  = flag.String("rows", "", "run only the rows whose GROUP/NAME matches this regular expression")
	listFlag  = flag.Bool("list", false, "print the rows' names")
	stores    = flag.String("stores", "mokv,etcd", "which stores to run")
	span      = flag.Duration("time", 2*time.Second, "length of a timed row")
	age       = flag.Duration("age", time.Minute, "age of the revision in history/")
	ageRate   = flag.Int("age-rate", 500, "updates per second in history/")
	bigMB     = flag.Int("big", 400, "MB of data in big/")
	rest      = flag.Duration("rest", 15*time.Second, "pause before each cluster: a virtual disk may stall after the last one ends")
	budget    = flag.Duration("budget", time.Hour, "stop after this time")
	jsonFile  = flag.String("json", "", "also write the figures to this file")
	mokvFlags = flag.String("mokv-flags", "", "further flags for mökv")
	baseDir   = flag.String("dir", ".", "where the data goes; not a tmpfs, or no disk writes are counted")
	verbose   = flag.Bool("v", false, "print each result at once, on standard error")
	keepLogs  = flag.Bool("logs", false, "keep the servers' logs")
)

// A row is one load. Its unit names the operation that is counted.
type row struct {
	name, unit string
	run        load
}

// A group is a list of rows that run on the same cluster, one after another.
type group struct {
	name string
	rows []row
}

func main() {
	flag.Parse()
	switch {
	case *listFlag:
		for _, g := range chosenGroups() {
			for _, r := range g.rows {
				fmt.Printf("%s/%s (%s)\n", g.name, r.name, r.unit)
			}
		}
	case os.Getenv("LOADS_INSIDE") == "":
		os.Exit(runInNamespace())
	default:
		os.Exit(compare())
	}
}

// chosenGroups returns the groups with only the rows that -rows selects.
func chosenGroups() (chosen []group) {
	wanted := regexp.MustCompile(*rowsFlag)
	for _, g := range groups() {
		g.rows = slices.DeleteFunc(g.rows, func(r row) bool { return !wanted.MatchString(g.name + "/" + r.name) })
		if len(g.rows) > 0 {
			chosen = append(chosen, g)
		}
	}
	return chosen
}

// runInNamespace starts this program again in a new network namespace, and returns its exit code.
func runInNamespace() int {
	self := exec.Command("/proc/self/exe", os.Args[1:]...)
	self.Env, self.Stdout, self.Stderr = append(os.Environ(), "LOADS_INSIDE=1"), os.Stdout, os.Stderr
	self.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if err := self.Run(); self.ProcessState == nil {
		fmt.Fprintln(os.Stderr, "cannot create a network namespace; run this as root:", err)
		return 2
	}
	return self.ProcessState.ExitCode()
}

// compare runs the chosen rows on each store, and returns the exit code. The servers end with this process.
func compare() (code int) {
	check(exec.Command("ip", "link", "set", "lo", "up").Run())
	debug.SetGCPercent(300)
	dir := must(os.MkdirTemp(*baseDir, "loads-"))
	cleanUp := func() {
		if !*keepLogs {
			os.RemoveAll(dir)
		}
	}
	defer cleanUp()
	time.AfterFunc(*budget, func() { fmt.Println("out of time: raise -budget"); cleanUp(); os.Exit(2) })

	kinds, all := strings.Split(*stores, ","), []figures{}
	printHead(kinds)
	for _, g := range chosenGroups() {
		results := map[string][]*meter{}
		for _, kind := range kinds {
			results[kind] = runGroup(kind, dir, g)
		}
		for i, r := range g.rows {
			label := fmt.Sprintf("%s/%s (%s)", g.name, r.name, r.unit)
			for _, kind := range kinds {
				m, verdict := results[kind][i], ""
				if kind == "mokv" && len(kinds) == 2 {
					verdict = m.against(results["etcd"][i])
				}
				if kind == "mokv" && m.errors > 0 {
					code = 1
				}
				fmt.Printf("%-36s %s %s %s %s\n", label, kind, m, verdict, strings.Join(m.notes, "; "))
				all, label = append(all, m.figures(g.name+"/"+r.name, kind)), ""
			}
		}
	}
	if *jsonFile != "" {
		check(os.WriteFile(*jsonFile, must(json.Marshal(all)), 0o644))
	}
	return code
}

func printHead(kinds []string) {
	for _, kind := range kinds {
		version, _, _ := strings.Cut(string(must(exec.Command(binaryOf(kind), "--version").Output())), "\n")
		fmt.Println(version)
	}
	fmt.Println("CPU and disk are sums over three servers, RSS is the largest one's. A ratio above 1 means that mökv is better.")
	fmt.Printf("%-36s %-4s %10s %9s %6s %11s %10s %6s\n", "row (operation)", "", "per s", "p99 ms", "errors", "CPU µs/op", "disk B/op", "RSS MB")
}

// runGroup runs the rows of a group on a new cluster of one store.
func runGroup(kind, dir string, g group) (results []*meter) {
	time.Sleep(*rest)
	c := startCluster(kind, must(os.MkdirTemp(dir, g.name+"-"+kind+"-")))
	defer c.stop()
	for _, r := range g.rows {
		m, began := newMeter(c), time.Now()
		m.guard(func() {
			_, before := c.leader()
			r.run(c, m)
			if _, after := c.leader(); after != before {
				m.note("term %d -> %d", before, after)
			}
		})
		m.cancel()
		if *verbose {
			fmt.Fprintf(os.Stderr, "%5.1f s %s %s/%-18s %s %v\n", time.Since(began).Seconds(), kind, g.name, r.name, m, m.notes)
		}
		results = append(results, m)
	}
	return results
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
