package main

import v3 "go.etcd.io/etcd/client/v3"

// groups returns all rows.
func groups() []group {
	small := shape{10_000, 256}
	pods, few, many, big := shape{5000, 6000}, shape{30_000, 200}, shape{300_000, 200}, shape{*bigMB * 100, 10_000}
	return []group{
		{"plain", []row{
			{"put-64", "put", puts(small, 64)},
			{"put-256", "put", puts(small, 256)},
			{"get-64", "get", gets(small, 64)},
			{"get-256", "get", gets(small, 256)},
		}},
		{"kube", []row{
			{"update-256B", "txn", updates(shape{2000, 256}, 64, 0)},
			{"update-2KB", "txn", updates(shape{2000, 2000}, 64, 0)},
			{"update-10KB", "txn", updates(shape{2000, 10_000}, 64, 0)},
			{"watched-3", "txn", updates(pods, 64, 3)},
			{"watched-30", "txn", updates(pods, 64, 30)},
			{"compacting", "txn", compacting(pods)},
			{"pages-6KB", "page", pages(pods, 50)},
			{"replay-6KB", "event", replay(pods, 4000)},
			{"list-in-txn-30MB", "list", listInTxn(pods)},
		}},
		{"value", []row{
			{"put-100KB", "txn", updates(shape{160, 100_000}, 16, 0)},
			{"get-100KB", "get", gets(shape{160, 100_000}, 16)},
			{"put-1MB", "txn", updates(shape{18, 1_000_000}, 6, 0)},
			{"get-1MB", "get", gets(shape{18, 1_000_000}, 6)},
		}},
		{"list", []row{
			{"idle-30k", "page", pages(few, 0)},
			{"live-30k", "page", pages(few, 50)},
			{"count-30k", "count", ranges(few, 200, 0, v3.WithCountOnly())},
			{"get-old-10k", "get", oldGets(few, 10_000)},
			{"get-old-100k", "get", oldGets(few, 100_000)},
			{"idle-300k", "page", pages(many, 0)},
			{"live-300k", "page", pages(many, 50)},
			{"busy-300k", "page", pages(many, 50_000)},
			{"count-300k", "count", ranges(many, 20, 0, v3.WithCountOnly())},
			{"count-in-txn-300k", "count", countInTxn(many)},
			{"whole-300k", "list", wholeList(many)},
			{"oldest-of-30k", "get", ranges(few, 10, 1, v3.WithFirstCreate()...)},
		}},
		{"lease", []row{
			{"expire-5k", "key", expiry(5000)},
			{"grant-10k", "grant", grants(10_000)},
			{"renew-10k", "renewal", keepAlives(10_000, 96, 0, false)},
			{"renew-at-leader", "renewal", keepAlives(10_000, 96, 0, true)},
			{"renew-300-a-second", "renewal", keepAlives(10_000, 30, 300, false)},
			{"grant-100k", "grant", grants(100_000)},
			{"renew-100k", "renewal", keepAlives(100_000, 96, 0, false)},
			{"grant-101k", "grant", grants(101_000)},
			{"failover-100k", "failover", failover(100_000)},
		}},
		{"million", []row{
			{"grant", "grant", grants(1_000_000)},
			{"expire-50k", "key", expiry(50_000)},
			{"failover", "failover", failover(1_000_000)},
		}},
		{"lock", []row{
			{"waiters-10", "handover", locks(10)},
			{"waiters-100", "handover", locks(100)},
			{"waiters-1000", "handover", locks(1000)},
		}},
		{"watch", []row{
			{"fan-1k", "event", fanOut(1000)},
			{"fan-10k", "event", fanOut(10_000)},
			{"own-1k", "event", ownKeys(1000)},
			{"own-10k", "event", ownKeys(10_000)},
			{"resume-1k", "watch", resume(1000, 10_000)},
			{"resume-10k", "watch", resume(10_000, 100_000)},
			{"connections-1k", "client", connections(1000)},
			{"connections-8k", "client", connections(8000)},
			{"connections-10k", "client", connections(10_000)},
		}},
		{"history", []row{{"old-revision", "txn", aging(pods)}}},
		{"big", []row{
			{"update-10KB", "txn", overwrite(big)},
			{"restart", "start", comeBack(big, 0)},
			{"catch-up", "start", comeBack(big, big.count/2)},
		}},
	}
}
