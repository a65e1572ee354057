# These are the steps that the generator prints.
generate() {
  offline sv create . --template minimal --types ts --no-install --no-dir-check \
    --add sveltekit-adapter=adapter:node drizzle=database:postgresql+client:postgres.js+docker:no better-auth=demo:password
  npm install
  export BETTER_AUTH_TELEMETRY=0 DATABASE_URL=postgres://unused.invalid/unused
  offline npm run auth:schema
  offline npm run db:generate
}

configure() {
  sed --in-place '/^build = "auto"/d' optimus.toml
  add_to_service 'env.ORIGIN = "{{ services.mysite.public_url }}"' \
    'build.env.BETTER_AUTH_SECRET = "unused"'
}

# submit ACTION NAME
submit() {
  clear_cookies
  expect "Hi, $2" browse "/demo/better-auth/login?/$1" --header 'Accept: text/html' --data "name=$2&email=$2@example.test&password=$PASSWORD"
}

write_data() { submit signUpEmail "$1"; }
check_data() { submit signInEmail "$1"; }
