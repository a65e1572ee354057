-- What an upgrade must move, and a dump of the database `app` would not.
create role reader login password 'secret' connection limit 5;
create role auditors;
grant auditors to reader;
alter role app set statement_timeout = '1min';
alter system set random_page_cost = 1.5;
create database "Reports 'Q1'" owner app;
alter database "Reports 'Q1'" set default_transaction_read_only = on;

set role app;
create table orders (id serial primary key, note text);
create index on orders using gin (note gin_trgm_ops);
insert into orders default values;
create unlogged table sessions as select 1 as id;
create table events (day int) partition by range (day);
create table events_1 partition of events for values from (0) to (10);
create index on events (day);
create materialized view totals as select count(*) from orders;
create function wipe() returns void language sql security definer as 'delete from orders';
revoke execute on function wipe from public;
grant select on orders to reader;
alter default privileges grant select on tables to auditors;
select lo_from_bytea(42, 'blob');
reset role;
create table ddl_log (tag text);
create function log_ddl() returns event_trigger language plpgsql security definer as $$ begin insert into public.ddl_log values (tg_tag); end $$;
create event trigger audit on ddl_command_end when tag in ('REFRESH MATERIALIZED VIEW') execute function log_ddl();

\connect postgres
alter role all set lock_timeout = '7min';
alter database postgres set work_mem = '9MB';
revoke connect on database template1 from public;
