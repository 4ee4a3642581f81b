// The JSON of pd/src/console/view.rs and of /pd/api/v1/health. Keys are in hex, or `?` if redacted.

interface Member {
  name: string;
  health: boolean;
}

interface Core {
  load: number;
  busy: number;
  regions: number;
  hottest: { region: number; is_leader: boolean; load: number }[];
}

interface Store {
  id: number;
  address: string;
  release?: string;
  can_go_back_to?: string | null;
  labels: [string, string][];
  status: "Up" | "Disconnected" | "Down" | "Offline";
  silent_s: number;
  capacity: number;
  available: number;
  slow_score: number;
  is_busy: boolean;
  is_apply_busy: boolean;
  is_stopping: boolean;
  evacuation: string | null;
  regions: number;
  leaders: number;
  cores: Core[];
}

interface Summary {
  rate: number;
  p50_us: number | null;
  p99_us: number | null;
}

interface Point {
  time_s: number;
  reads: Summary;
  writes: Summary;
}

interface SlowRequest {
  time_ms: number;
  store: number;
  core: number;
  region: number;
  command: string;
  total_us: number;
  stages: [string, number][];
  lock: { start_ts: string; key: string; primary: string } | null;
}

interface ReportedFinding {
  kind: string;
  is_problem: boolean;
  ids: number[];
  message: string;
}

interface Mirror {
  role: string;
  peer: string;
  lag_seconds: number | null;
  is_peer_in_trial: boolean;
}

interface State {
  cluster_id: string;
  version: string;
  leader: string;
  low_space_ratio: number;
  regions: number;
  mirror?: Mirror | null;
  findings: ReportedFinding[];
  stores: Store[];
  operators: { count: number; first: string[] };
  points: Point[];
  slow_requests: SlowRequest[];
}

interface Sender {
  keyspace: string | null;
  user: string | null;
  host: string | null;
  command: string;
  tag:
    | { kind: "none" }
    | { kind: "sql"; sql_digest: string; plan_digest: string }
    | { kind: "text"; text: string }
    | { kind: "binary"; hex: string };
  source: string;
  resource_group: string;
}

/** Per second. */
type Rates = Partial<Record<"cpu_ms" | "requests" | "read_keys" | "write_keys" | "response_bytes", number>>;

interface UsageRow {
  sender: Sender;
  rates: Rates;
  stores: number[];
  connections: number;
  ports: number[];
}

interface Usage {
  seconds: number;
  totals: Record<"keyspace" | "user" | "host", [string, number][]>;
  rows: UsageRow[];
  rest: Rates;
  not_reporting: { id: number; address: string; reason: string }[];
}

interface HeatMap {
  rows: { start_key: string; regions: number }[];
  columns: { time_s: number; loads: number[] }[];
}
