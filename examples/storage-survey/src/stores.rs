//! Each library with its default options, and the call that its documentation names for a durable commit.

use redb::{ReadableDatabase, ReadableTable};

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

pub trait Store {
    fn commit(&self, key: &str, value: &[u8]) -> Result<()>;
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>>;
}

const PATH: &str = "db";
const TABLE: &str = "table";

pub fn open(library: &str) -> Result<Box<dyn Store>> {
    Ok(match library {
        "canopydb" => {
            std::fs::create_dir_all(PATH)?;
            Box::new(canopydb::Database::new(PATH)?)
        }
        "fjall" => {
            let database = fjall::Database::builder(PATH).open()?;
            let keyspace = database.keyspace(TABLE, fjall::KeyspaceCreateOptions::default)?;
            Box::new(Fjall { keyspace, database })
        }
        "jammdb" => Box::new(jammdb::DB::open(PATH)?),
        "persy" => Box::new(open_persy()?),
        "redb" => Box::new(redb::Database::create(PATH)?),
        "sled" => Box::new(sled::open(PATH)?),
        _ => return Err(format!("there is no library {library}").into()),
    })
}

impl Store for canopydb::Database {
    fn commit(&self, key: &str, value: &[u8]) -> Result<()> {
        let transaction = self.begin_write()?;
        transaction.get_or_create_tree(TABLE.as_bytes())?.insert(key.as_bytes(), value)?;
        transaction.commit_with(true)?;
        Ok(())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let transaction = self.begin_read()?;
        let Some(tree) = transaction.get_tree(TABLE.as_bytes())? else { return Ok(None) };
        Ok(tree.get(key.as_bytes())?.map(|value| value.to_vec()))
    }
}

struct Fjall {
    keyspace: fjall::Keyspace,
    database: fjall::Database,
}

impl Store for Fjall {
    fn commit(&self, key: &str, value: &[u8]) -> Result<()> {
        self.keyspace.insert(key, value)?;
        Ok(self.database.persist(fjall::PersistMode::SyncAll)?)
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        Ok(self.keyspace.get(key)?.map(|value| value.to_vec()))
    }
}

impl Store for jammdb::DB {
    fn commit(&self, key: &str, value: &[u8]) -> Result<()> {
        let transaction = self.tx(true)?;
        transaction.get_or_create_bucket(TABLE)?.put(key.to_owned(), value.to_vec())?;
        Ok(transaction.commit()?)
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let transaction = self.tx(false)?;
        let pair = transaction.get_bucket(TABLE)?.get_kv(key);
        Ok(pair.map(|pair| pair.value().to_vec()))
    }
}

fn open_persy() -> Result<persy::Persy> {
    let create_index = |database: &persy::Persy| {
        let mut transaction = database.begin()?;
        transaction.create_index::<String, persy::ByteVec>(TABLE, persy::ValueMode::Replace)?;
        Ok(transaction.prepare()?.commit()?)
    };
    Ok(persy::Persy::open_or_create_with(PATH, persy::Config::new(), create_index)?)
}

impl Store for persy::Persy {
    fn commit(&self, key: &str, value: &[u8]) -> Result<()> {
        let mut transaction = self.begin()?;
        transaction.put(TABLE, key.to_owned(), persy::ByteVec::new(value.to_vec()))?;
        Ok(transaction.prepare()?.commit()?)
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let value = self.one::<String, persy::ByteVec>(TABLE, &key.to_owned())?;
        Ok(value.map(|value| value.to_vec()))
    }
}

const REDB_TABLE: redb::TableDefinition<&str, &[u8]> = redb::TableDefinition::new(TABLE);

impl Store for redb::Database {
    fn commit(&self, key: &str, value: &[u8]) -> Result<()> {
        let transaction = self.begin_write()?;
        transaction.open_table(REDB_TABLE)?.insert(key, value)?;
        Ok(transaction.commit()?)
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let table = self.begin_read()?.open_table(REDB_TABLE)?;
        Ok(table.get(key)?.map(|value| value.value().to_vec()))
    }
}

impl Store for sled::Db {
    fn commit(&self, key: &str, value: &[u8]) -> Result<()> {
        self.insert(key, value)?;
        self.flush()?;
        Ok(())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        Ok(sled::Tree::get(self, key)?.map(|value| value.to_vec()))
    }
}
