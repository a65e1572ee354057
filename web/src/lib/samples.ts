/** Project files to begin with. `scripts/web e2e` has the servers read each. */

export const SAMPLES = {
  // Runs wherever there is Python, and answers.
  "a program": `# Answers with a word. Change something, and see what it would do.
name = "hello"
replicas = 2
port = "auto"        # a free port of the node; the process finds it in $PORT
cpu = 0.1
memory = "32M..64M"  # reserved .. killed above

run = ["python3", "-c", '''
import http.server, os

class Hello(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"hello\\n")

http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Hello).serve_forever()
''']
`,
  "a container": `# Any image of any registry, on nodes that run containers.
name = "web"
image = "docker.io/library/nginx:1.28-alpine"
replicas = 2
ports = { http = "auto" }              # a free port of the node ...
container = { ports = { http = 80 } }  # ... which leads to this one inside
health = "/"                           # ready when it answers
cpu = 0.25
memory = "32M..64M"
`,
  "a database": `# Keeps its data on its node, and a backup of every night.
name = "db"
image = "docker.io/library/postgres:17-alpine"
port = 5432
secrets = ["POSTGRES_PASSWORD"]        # set it under Secrets first
cpu = 1
memory = "256M..512M"

[container]
mounts = ["data:/var/lib/postgresql/data"]

[health]
command = "pg_isready -U postgres"
grace = "1m"                           # the first start makes the database

[stop]
signal = "INT"                         # ends sessions and writes everything out
grace = "60s"

[backup]
schedule = "0 3 * * *"
dump = "pg_dumpall --clean -U postgres"
load = "psql -U postgres"
`,
  "a job": `# Runs at its times, and whenever somebody says so.
[job.report]
run = "date"
schedule = { cron = "0 6 * * 1-5", timezone = "Europe/Berlin" }
timeout = "10m"
cpu = 0.1
memory = "32M"
`,
} as const;

export type Sample = keyof typeof SAMPLES;
