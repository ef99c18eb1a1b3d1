select pg_sleep(45);
create table initialized ();
